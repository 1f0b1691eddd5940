"""Generate the choices in docs/reference/simulations.md.

Run ``python -m tests.manual.simulation_choices`` after adding a model, a dataset or
another name.
"""

import re
from collections.abc import Iterable
from pathlib import Path

from simulations.config import Settings
from simulations.experiments import EXPERIMENTS
from simulations.main import COMMANDS, PAPERS

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "simulations.md"
_BLOCK = re.compile(r"(?<=simulation_choices`\. -->\n).*?(?=<!-- end -->)", re.DOTALL)


def _format_names(names: Iterable[str], default: str = "") -> str:
    return ", ".join(f"**`{x}`**" if x == default else f"`{x}`" for x in names)


def _format_tables() -> str:
    lines = ["| Flag | Names, with the default in bold |", "|---|---|"]
    for key, option in Settings.declared().items():
        if option.choices:
            names = _format_names(option.choices, option.default)
            lines.append(f"| `--{key}` | {names} |")
    lines += ["", "| `fl-lowrank simulate NAME` | What it does |", "|---|---|"]
    lines.append(
        f"| {_format_names(EXPERIMENTS)} | run an [experiment](#experiments) |"
    )
    lines += [f"| `{name}` | {x.description} |" for name, x in COMMANDS.items()]
    lines.append(f"| {_format_names(PAPERS)} | reproduce one [paper](../papers.md) |")
    return "\n".join([*lines, ""])


def render() -> str:
    """Return the text of the page, with the present choices."""
    text, count = _BLOCK.subn(lambda _: _format_tables(), PAGE.read_text("utf-8"))
    assert count == 1, "the page has lost the comments around its choices"
    return text


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8", newline="\n")
