"""Lenient matching of names: ``TopK``, ``top-k`` and ``top_k`` are equivalent."""

import re
from collections.abc import Collection, Iterable, Sequence
from difflib import get_close_matches
from functools import lru_cache

from .characters import normalize_characters, unquoted

#: Groups of synonyms, which are tried if no name has the given spelling.
_SYNONYMS = (
    ("f16", "fp16", "float16", "half"),
    ("bfloat16", "bf16"),
    ("float32", "fp32", "f32", "single"),
    ("float64", "fp64", "f64", "double"),
    ("identity", "exact", "none"),
    ("plain", "none"),
    ("cycle", "ring"),
    ("cuda", "gpu"),
)

_LONGEST = 80  # characters of a name that are used to suggest a similar one

#: A quoted string, or everything up to a separator that is not inside ``[]``.
_PART = re.compile(r"\s*(\"[^\"]*\"|'[^']*'|(?:\[[^\]]{0,99}\]|[^,;\n])+)")


def split_names(given: str | Iterable[object] | None) -> tuple[str, ...]:
    """Return the names in a list or in a delimited string.

    The separators are commas, semicolons and newlines or, if there are none, spaces.
    """
    texts = [given] if isinstance(given, str) else map(str, given or ())
    parts = [
        part
        for text in texts
        for part in _PART.findall(unquoted(normalize_characters(text)))
    ]
    if isinstance(given, str) and len(parts) == 1:
        parts = parts[0].split()
    return tuple(filter(None, map(unquoted, parts)))


def format_names(names: Sequence[object], most: int = 20) -> str:
    """Format the first ``most`` names for a message, followed by "and N more"."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(map(str, names[:most])) + more


@lru_cache(maxsize=4096)
def normalize_name(name: str) -> str:
    """Return only the letters and digits of a name, case-folded."""
    return "".join(filter(str.isalnum, name.casefold()))


def find(name: str, names: Collection[str]) -> str | None:
    """Return the entry of ``names`` that matches; None if none or several do."""
    if name in names:
        return name
    wanted = normalize_name(name)
    same = {wanted}.union(*(group for group in _SYNONYMS if wanted in group))
    for accepted in ({wanted}, same):
        found = [known for known in names if normalize_name(known) in accepted]
        if len(found) == 1 and wanted:
            return found[0]
    return None


def find_by_prefix(name: str, names: Collection[str]) -> str | None:
    """Like `find`, but also accept a unique prefix of a name."""
    found = find(name, names)
    if found is None and len(wanted := normalize_name(name)) > 1:
        longer = [known for known in names if normalize_name(known).startswith(wanted)]
        return longer[0] if len(longer) == 1 else None
    return found


def suggest_name(name: str, names: Iterable[str]) -> str:
    """Return "did you mean ...? " with the closest name; "" if none is close."""
    by_form = {normalize_name(known): known for known in names}
    near = get_close_matches(normalize_name(name[:_LONGEST]), by_form, n=1)
    return f"did you mean {by_form[near[0]]}? " if near else ""


def format_choices(name: str, names: Iterable[str]) -> str:
    """Format the valid names for an error message, suggesting the closest one."""
    names = list(names)
    return f"{suggest_name(name, names)}available: {', '.join(names) or 'none'}"
