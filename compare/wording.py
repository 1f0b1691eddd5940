"""Counts, lists and seeds in the sentences of both commands."""

from collections.abc import Iterable, Sequence

_MAX_NAMES = 10


def format_count(number: int, noun: str) -> str:
    """Return a number with its noun, as in "1 seed" or "3 seeds"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def join_names(names: Sequence[str]) -> str:
    """List the first names, and count the others."""
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more


def capitalize(text: str) -> str:
    """Begin a sentence; unlike ``str.capitalize``, this keeps a metric's capitals."""
    return text[0].upper() + text[1:]


def describe_seeds(seeds: Iterable[int]) -> str:
    """Name seeds, as in "seed 0", "seeds 1, 5" or "seeds 100 to 102"."""
    ordered = sorted(set(seeds))
    if len(ordered) > 2 and ordered[-1] - ordered[0] == len(ordered) - 1:
        return f"seeds {ordered[0]} to {ordered[-1]}"
    return f"seed{'s' if len(ordered) > 1 else ''} {', '.join(map(str, ordered))}"
