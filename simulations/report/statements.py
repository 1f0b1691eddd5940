"""Merge what the protocol says of each row into a few sentences."""

import re
from collections.abc import Collection, Sequence
from itertools import combinations

from fl_lowrank.compare.paper.rows import describe_sweep

from .summary import Summary
from .sweep import split_facets
from .task_line import remove_folders

#: Stands for a row's method and size among the keys of its swept settings.
_HEADING = ""
_NUMBER = re.compile(r"(?<![\w.-])(\d+(?:[.,]\d+)*(?:e-?\d+)?%?)(?!\w)")


def merge_statements(
    statements: Sequence[tuple[Summary, str]], *, is_exception: bool
) -> tuple[list[str], Collection[str]]:
    """Return the sentences on one topic, and the swept settings that they name.

    Texts that differ only in a sweep's numbers become one sentence with all values.
    Otherwise the text of most rows comes first, and each other one says where it holds.
    With `is_exception`, the topic concerns only some rows, so the first says that too.
    """
    facets = [_list_facets(row) for row, _ in statements]
    texts = [text for _, text in statements]
    keys = _find_causes(facets, texts)
    if is_exception and not keys:
        keys = None
    groups: dict[str, dict[str, None]] = {}
    for (row, text), own in zip(statements, facets, strict=True):
        name = row.name if keys is None else _name_place(own, keys)
        groups.setdefault(text, {})[name] = None
    is_swept = bool(keys) and _HEADING not in (keys or ())
    if is_swept and not is_exception and (merged := _merge_numbers(list(groups))):
        return [_to_sentence(merged)], keys or ()
    sentences = []
    for place, text in enumerate(sorted(groups, key=lambda x: -texts.count(x))):
        if place == 0 and not (is_exception or is_swept):
            sentences.append(_to_sentence(text))
        else:
            sentences.append(f"For {' and '.join(groups[text])}, {text}.")
    return sentences, keys if keys and is_swept else ()


def _list_facets(row: Summary) -> dict[str, str]:
    facets = split_facets(row)
    values = {key: remove_folders(value) for key, value in facets.sweep.items()}
    return {_HEADING: facets.heading} | values


def _find_causes(
    facets: Sequence[dict[str, str]], texts: Sequence[str]
) -> tuple[str, ...] | None:
    """Return the fewest facets whose values determine a row's text; None if none do."""
    keys = sorted({key: None for own in facets for key in own}, key=_HEADING.__eq__)
    for count in range(len(keys) + 1):
        for chosen in combinations(keys, count):
            places = [tuple(own.get(key) for key in chosen) for own in facets]
            if len(set(zip(places, texts, strict=True))) == len(set(places)):
                return chosen
    return None


def _name_place(facets: dict[str, str], keys: Collection[str]) -> str:
    values = {key: value for key, value in facets.items() if key in keys}
    return ", ".join(filter(None, (values.pop(_HEADING, ""), describe_sweep(values))))


def _merge_numbers(texts: Sequence[str]) -> str:
    """Join the numbers of texts that are otherwise equal; return "" if they are not."""
    parts = list(map(_NUMBER.split, texts))
    if len({tuple(own[::2]) for own in parts}) > 1:
        return ""
    return "".join(" or ".join(dict.fromkeys(x)) for x in zip(*parts, strict=True))


def _to_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."
