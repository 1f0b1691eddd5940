"""``labels.json``, in which users give the rows of a report their own names."""

import json
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..errors import SimulationError
from ..storage.results import LABELS_FILE
from .colors import find_family, is_tradeoff
from .summary import Summary
from .sweep import split_sweep

_MAX_LENGTH = 200
#: The Unicode categories of control characters, and of halves of a surrogate pair.
_UNPRINTABLE = ("Cc", "Cs")


def rename_rows(root: Path, rows: Sequence[Summary]) -> tuple[list[Summary], str]:
    """Return the rows with the names in a folder's labels.json, and a warning or "".

    A faulty file renames nothing, but is no error, since a report may end a long run.
    """
    path, labels = root / LABELS_FILE, [row.label for row in rows]
    try:
        names = _read_names(path, labels[0])
        renamed = [_rename_row(row, names) for row in rows]
        _check_distinct(renamed)
    except SimulationError as error:
        return list(rows), f"Warning: {path} is ignored: {error}"
    families = map(find_family, rows) if is_tradeoff(rows) else ()
    known = {*labels, *map(_find_method, rows), *families} - {""}
    if unknown := [label for label in names if label not in known]:
        return renamed, (
            f"Warning: no row has the label {' or '.join(map(_quote, unknown))} of "
            f"{path}. The rows' labels are {', '.join(map(_quote, labels))}."
        )
    return renamed, ""


def _rename_row(row: Summary, names: Mapping[str, str]) -> Summary:
    """Apply a row's own name, or else that of its method; and that of its family."""
    row = replace(row, family_name=names.get(find_family(row), ""))
    name, method = names.get(row.label), _find_method(row)
    if method in names:
        row = replace(row, method_name=names[method])
        shown = str(row.settings.get("uplink")) if row.fit else method
        name = name or row.label.replace(shown, row.method_name, 1)
    return row if name is None else replace(row, name=name, renamed_from=row.label)


def _find_method(row: Summary) -> str:
    """Return a fitted row's method, or else the label without its swept settings."""
    return row.fit.method if row.fit else split_sweep(row.label, row.settings)[0]


def _read_names(path: Path, example: str) -> dict[str, str]:
    """Return the names by label; there are none if the file does not exist."""
    expected = f'expected a JSON object such as {{{_quote(example)}: "My name"}}'
    try:
        # Given bytes, json also reads UTF-16 and a BOM, which Windows programs write.
        names = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise SimulationError(f"it cannot be read ({error.strerror}).") from None
    except UnicodeDecodeError:
        raise SimulationError("its encoding is unknown; save it as UTF-8.") from None
    except (ValueError, RecursionError) as error:
        raise SimulationError(f"{expected}, found invalid JSON ({error}).") from None
    if not isinstance(names, dict):
        raise SimulationError(f"{expected}, found {_quote(names)[:_MAX_LENGTH]}.")
    for label, name in names.items():
        if not _is_name(name):
            raise SimulationError(
                f"expected a name for {_quote(label)}, as one line of 1 to "
                f"{_MAX_LENGTH} characters in double quotes, with each backslash "
                f"doubled; found {_quote(name)[:_MAX_LENGTH]}."
            )
    return {label: name.strip() for label, name in names.items()}


def _is_name(name: object) -> bool:
    return (
        isinstance(name, str)
        and 0 < len(name.strip()) <= _MAX_LENGTH
        and not any(unicodedata.category(x) in _UNPRINTABLE for x in name)
    )


def _check_distinct(rows: Sequence[Summary]) -> None:
    """Refuse one name for two rows, which no table or legend could tell apart."""
    owners: dict[str, str] = {}
    for label, name in ((row.label, row.name) for row in rows):
        if owners.setdefault(name, label) != label:
            raise SimulationError(
                f"the rows {_quote(owners[name])} and {_quote(label)} would both be "
                f"called {_quote(name)}; give each row a different name."
            )


def _quote(value: object) -> str:
    """Write a value as the file must have it, so that users can copy it."""
    return json.dumps(value, ensure_ascii=False)
