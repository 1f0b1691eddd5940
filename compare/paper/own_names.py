"""``labels.json``, in which users give the rows of a report their own names."""

import json
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from fl_lowrank.errors import SettingError

from .facets import Facets

#: No command writes, moves or deletes this file.
LABELS_FILE = "labels.json"
_MAX_LENGTH = 200
#: The Unicode categories of control characters, and of halves of a surrogate pair.
_UNPRINTABLE = ("Cc", "Cs")


def read_own_names(
    folder: Path, rows: Sequence[Facets], other_keys: Iterable[str] = ()
) -> tuple[dict[str, str], str]:
    """Return a folder's names for `Facets.rename`, and a warning or "".

    A faulty file renames nothing, but is no error, since a report may end a long run.
    """
    path, labels = folder / LABELS_FILE, [row.label for row in rows]
    try:
        names = _read_names(path, labels[0])
        _check_distinct(rows, names)
    except SettingError as error:
        return {}, f"Warning: {path} is ignored: {error}"
    known = {*(key for row in rows for key in row.list_keys()), *other_keys} - {""}
    if unknown := [label for label in names if label not in known]:
        return names, (
            f"Warning: no row has the label {' or '.join(map(_quote, unknown))} of "
            f"{path}. The rows' labels are {', '.join(map(_quote, labels))}."
        )
    return names, ""


def _read_names(path: Path, example: str) -> dict[str, str]:
    """Return the names by label; there are none if the file does not exist."""
    expected = f'expected a JSON object such as {{{_quote(example)}: "My name"}}'
    try:
        # Given bytes, json also reads UTF-16 and a BOM, which Windows programs write.
        names = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise SettingError(f"it cannot be read ({error.strerror}).") from None
    except UnicodeDecodeError:
        raise SettingError("its encoding is unknown; save it as UTF-8.") from None
    except (ValueError, RecursionError) as error:
        raise SettingError(f"{expected}, found invalid JSON ({error}).") from None
    if not isinstance(names, dict):
        raise SettingError(f"{expected}, found {_quote(names)[:_MAX_LENGTH]}.")
    for label, name in names.items():
        if not _is_name(name):
            raise SettingError(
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


def _check_distinct(rows: Sequence[Facets], names: Mapping[str, str]) -> None:
    """Refuse one name for two rows, which no table or legend could tell apart."""
    owners: dict[str, str] = {}
    for label, name in ((row.label, row.rename(names).label) for row in rows):
        if owners.setdefault(name, label) != label:
            raise SettingError(
                f"the rows {_quote(owners[name])} and {_quote(label)} would both be "
                f"called {_quote(name)}; give each row a different name."
            )


def _quote(value: object) -> str:
    """Write a value as the file must have it, so that users can copy it."""
    return json.dumps(value, ensure_ascii=False)
