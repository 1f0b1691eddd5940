"""Generate docs/reference/settings.md: ``python -m tests.manual.settings_page``."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fl_lowrank import defaults
from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid, Ledger

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "settings.md"
#: The classes and methods whose parameters the page lists.
DOCUMENTED: tuple[Callable[..., Any], ...] = (
    Compressed,
    Compressed.start,
    CompressedGrid,
    CompressionMod,
    CompressedClient,
)

_INTRODUCTION = """\
<!-- Generated from the docstrings by `python -m tests.manual.settings_page`. -->

# Settings and metrics

Each argument has one line here, with its default. The [API reference](flower.rst) has
the full descriptions, as does `help(Compressed)`. For advice, see
[Choosing the compression](../guide/tuning.md).
"""
_PRESET_ROWS = "".join(
    f'| `preset="{name}"` | `{uplink}` | `{downlink}` |\n'
    for name, (uplink, downlink) in defaults.PRESETS.items()
)
_DEFAULTS = f"""\
## Default compressors

`"auto"` stands for these spec strings, which a preset [adapts to your app](presets.md).
[`Waterfill`](core.rst#fl_lowrank.Waterfill) explains their parameters: `overall=` and
`updates=` set the quantization step.

| Case | Uplink | Downlink |
|---|---|---|
{_PRESET_ROWS}\
| `default` or `compact`, with a server optimizer | `{defaults.MOMENTUM_UPLINK}` | \
`{defaults.MOMENTUM_DOWNLINK}` |
"""
_ENVIRONMENT = """\
## Environment variables

| Variable | Sets |
|---|---|
| `FL_LOWRANK_REFERENCE_BYTES` | the server's \
[room for references](fault-tolerance.md#stored-references) |
| `FL_LOWRANK_MEMORY_DIR` | the folder of the \
[client state](../how-to/operations.md#the-state-folder) |
| `XDG_STATE_HOME`, `LOCALAPPDATA` | the parent of that folder's default |
| `TMPDIR` | the folder of temporary files |
| `FL_LOWRANK_SHARD_BYTES` | the \
[shard size](../how-to/operations.md#large-models) |
| `FL_LOWRANK_IMPORT` | comma-separated modules with custom compressors |
| `FL_LOWRANK_DATA` | the folder of the [datasets](simulations.md#datasets) |
| `XDG_CACHE_HOME` | where datasets are downloaded otherwise |
"""
_LEDGER = """\
## Ledger metrics

`strategy.ledger.round(number)` returns these metrics for one round, and
`strategy.ledger.rounds()` for all rounds. A `CompressedGrid` has them in `grid.ledger`.
The training metrics of a `Result` include them, unless the app reports the same key.
If your strategy has its own `start`, they are only in the ledger.

Take the totals of a run from the ledger, as in
`sum(row["bytes_up"] for row in strategy.ledger.rounds())`. As in plain Flower, a
`Result` has no row for a round without training metrics, such as one in which all
clients fail, although that round has sent bytes.
"""
_HEADING = re.compile(r"^(\w[\w ]*)\n-{3,}\n", re.MULTILINE)
_ENTRY = re.compile(r"^(\S.*)\n((?:\n* +\S.*\n)+)", re.MULTILINE)


class Entry(NamedTuple):
    """An entry of a numpydoc section, with its description converted to Markdown."""

    names: list[str]
    description: str


def entries(function: Callable[..., Any], heading: str) -> Iterator[Entry]:
    """Yield the entries of one section of a numpydoc docstring."""
    for head, description in _ENTRY.findall(_sections(function)[heading]):
        names = head.partition(" : ")[0]
        split = [name.lstrip("*") for name in names.split(", ")]
        yield Entry(split, _markdown(description))


def parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function, or of a class's ``__init__``."""
    function = vars(function).get("__init__", function)
    return inspect.signature(function, annotation_format=Format.STRING).parameters


def _sections(function: Callable[..., Any]) -> dict[str, str]:
    """Split a docstring by heading; the text before the first one has the key ""."""
    summary, *rest = _HEADING.split(f"{inspect.getdoc(function)}\n")
    return {"": summary, **dict(zip(rest[::2], rest[1::2], strict=True))}


def _markdown(text: str) -> str:
    """Convert reStructuredText to one line of Markdown."""
    return " ".join(text.replace("``", "`").split())


def _settings(function: Callable[..., Any]) -> Iterator[str]:
    """Yield a heading, and each parameter with the first sentence on it."""
    yield f"## `{function.__qualname__}`\n"
    signature = parameters(function)
    for names, description in entries(function, "Parameters"):
        head = ", ".join(f"`{_format_default(signature[name])}`" for name in names)
        yield f"- {head}: {description.partition('. ')[0].removesuffix('.')}."
    yield ""


def _format_default(parameter: inspect.Parameter) -> str:
    return str(parameter.replace(annotation=parameter.empty)).replace("'", '"')


def _metrics() -> Iterator[str]:
    """Yield the lines that describe the result of `Ledger.round`."""
    yield _LEDGER
    _, _, remarks = _sections(Ledger.round)[""].partition("\n")
    yield f"{_markdown(remarks)}\n"
    yield "| Key | Meaning |\n|---|---|"
    for names, description in entries(Ledger.round, "Returns"):
        yield f"| `{'`, `'.join(names)}` | {description} |"


def render() -> str:
    """Return the text of the page."""
    settings = [part for function in DOCUMENTED for part in _settings(function)]
    parts = [_INTRODUCTION, _DEFAULTS, *settings, _ENVIRONMENT, *_metrics()]
    return "\n".join([*parts, ""])


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
