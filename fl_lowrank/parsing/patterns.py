"""Validation of name patterns against the arrays of a model, before training."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from itertools import islice
from logging import INFO, WARNING

from ..errors import SettingError, log
from .rules import trees_of

_WILDCARD = re.compile(r"[*?\[]")
_MAX_NAMES_SHOWN = 8  # number of array names quoted in a message


def check_names(
    names: Collection[str],
    *,
    exact: Sequence[str] = (),
    personal: Sequence[str] = (),
    feedback: Sequence[str] = (),
    rules: Mapping[str, object] | None = None,
) -> None:
    """Check name patterns against a model, and warn about those that match no array.

    Parameters
    ----------
    names : collection of str
        Names of all arrays.
    exact : sequence of str
        Patterns of arrays that are sent losslessly.
    personal : sequence of str
        Patterns of personalized arrays, which stay on the clients.
    feedback : sequence of str
        Patterns of the error-feedback rules.
    rules : mapping, optional
        Compressors or rules, by the name of their setting.

    Raises
    ------
    SettingError
        If a pattern is certainly a mistake; see `check_patterns`.
    """
    warnings = check_patterns("exact", exact, names)
    warnings += check_patterns("personal", personal, names)
    warnings += check_patterns("feedback", feedback, names)
    for setting, text in (rules or {}).items():
        warnings += check_rules(setting, str(text), names)
    for warning in warnings:
        log(WARNING, warning)


def check_rules(who: str, text: str, names: Collection[str]) -> list[str]:
    """Check compressor rules against the array names of a model.

    Parameters
    ----------
    who : str
        Name of the setting, for messages.
    text : str
        The rules, or a single compressor, which applies to all arrays.
    names : collection of str
        Names of all arrays.

    Returns
    -------
    list of str
        Warnings of `check_patterns`.

    Raises
    ------
    SettingError
        As for `check_patterns`, and if a rule is unreachable for any model because an
        earlier rule matches all of its arrays.
    """
    rules = trees_of(text)
    for i, (pattern, use) in enumerate(rules):
        for earlier, other in rules[:i]:
            if _covers(earlier, pattern) and str(use) != str(other):
                msg = (
                    f"{who}: the rule '{pattern}: {use}' is never used, because the "
                    f"earlier rule '{earlier}: {other}' matches all of its arrays; "
                    "the first match wins, so move it before that rule or remove it"
                )
                raise SettingError(msg)
    return check_patterns(who, [pattern for pattern, _ in rules if pattern], names)


def check_patterns(
    who: str, patterns: Iterable[str], names: Collection[str]
) -> list[str]:
    """Find patterns that match no array name of a model.

    Patterns for other records, such as ``control/*``, cannot be checked until a message
    contains the record, so their interpretation is only logged.

    Returns
    -------
    list of str
        Warnings for unmatched wildcard patterns, which may be meant for other models.

    Raises
    ------
    SettingError
        If an unmatched pattern has no wildcard, or would match with different case. The
        intended array would otherwise silently be treated like all others.
    """
    warnings = []
    for pattern in dict.fromkeys(patterns):
        if any(fnmatchcase(name, pattern) for name in names):
            continue
        meant = _suggest_pattern(pattern, names)
        shown = ", ".join(islice(names, _MAX_NAMES_SHOWN))
        more = (
            f" and {len(names) - _MAX_NAMES_SHOWN} more"
            if len(names) > _MAX_NAMES_SHOWN
            else ""
        )
        record, slash, _ = pattern.partition("/")
        if slash and meant is None and not _WILDCARD.search(record):
            text = (
                "%s: %r is taken to refer to a separate record %r, not to the model, "
                "whose arrays are %s%s"
            )
            log(INFO, text, who, pattern, record, shown, more)
            continue
        msg = (
            f"{who}: {pattern!r} matches no array of the model"
            f"{f'; did you mean {meant!r}?' if meant else ''} (its arrays: "
            f"{shown}{more})"
        )
        if not _WILDCARD.search(pattern):
            msg += f"; if it is meant for other models, write '{pattern}*'"
            raise SettingError(msg)
        if meant is not None and meant.casefold() == pattern.casefold():
            raise SettingError(msg)
        warnings.append(msg)
    return warnings


def _covers(earlier: str, pattern: str) -> bool:
    """Return whether ``earlier`` matches every name that ``pattern`` matches.

    This can be decided only if ``earlier`` has no wildcard other than ``*``, which also
    matches the wildcards of ``pattern``.
    """
    plainly = not re.search(r"[?\[]", earlier) and "[" not in pattern
    return plainly and fnmatchcase(pattern, earlier)


def _suggest_pattern(pattern: str, names: Collection[str]) -> str | None:
    """Return a similar pattern that matches some name, or None."""
    parts = (word for name in names for word in re.findall(r"\w+", name))
    words = {word.casefold(): word for word in parts}

    def nearest(found: re.Match[str]) -> str:
        near = get_close_matches(found[0].casefold(), words, n=1)
        return words[near[0]] if near else found[0]

    for changed in (pattern.lower(), re.sub(r"\w+", nearest, pattern), f"*{pattern}"):
        if any(fnmatchcase(name, changed) for name in names):
            return changed
    return None
