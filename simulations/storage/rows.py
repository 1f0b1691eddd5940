"""``settings.json``: the method, size and swept values of each row, by its folder."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from fl_lowrank.compare.equal_bytes.sizes import SizedUplink
from fl_lowrank.compare.paper.facets import Facets

from .results import NAMES_FILE, RunFolder, read_configs, uplink_label

#: The row of a single run, whose files are in the result folder itself.
ALONE = "."


def write_facets(root: Path, rows: Mapping[str, Facets]) -> None:
    """Add rows to those of a result folder, or replace them."""
    folder = RunFolder.named(str(root))
    stored = folder.read(NAMES_FILE) or {}
    folder.write(NAMES_FILE, stored | {row: asdict(x) for row, x in rows.items()})


def read_facets(root: Path) -> dict[str, Facets]:
    """Read the rows of a result folder, in the order in which they were requested."""
    stored = RunFolder(root).read(NAMES_FILE) or {}
    return {
        row: _parse_label(x, root / row) if isinstance(x, str) else Facets(**x)
        for row, x in stored.items()
    }


def _parse_label(label: str, folder: Path) -> Facets:
    """Recover a row from its label, which is all that releases up to 0.25 stored."""
    configs = (x["run_config"] for x in read_configs(folder).values())
    config: dict[str, Any] = next(configs, {})
    names, sweep, place = [], dict[str, str](), None
    for part in _split_label(label, config):
        key, sign, value = part.partition("=")
        if sign and key in config:
            sweep[key] = value
        else:
            names.append(part)
            place = len(sweep)
    default = uplink_label(config.get("uplink", ""), config.get("preset", "default"))
    *group, method = names or [default]
    sized = SizedUplink.parse(method)
    method, size = (sized.method, sized.size) if sized else (method, "")
    return Facets(method, size, sweep=sweep, group=", ".join(group), place=place)


def _split_label(label: str, config: Mapping[str, Any]) -> Iterator[str]:
    """Split a label at the commas that are neither in brackets nor in a value."""
    start = 0
    for comma in re.finditer(", ", label):
        part, rest = label[start : comma.start()], label[comma.end() :]
        key, _, value = part.partition("=")
        longer = f"{value}, {rest.partition(', ')[0]}"
        is_in_value = key in config and longer in str(config[key])
        if part.count("(") <= part.count(")") and not is_in_value:
            yield part
            start = comma.end()
    yield label[start:]
