"""Parser for compressor spec strings and for rules that select by tensor name.

::

    rules := rule (";" rule)* [";"]
    rule  := pattern ("," pattern)* ":" chain

Chains are defined in `syntax`. A newline also ends a rule, and ``#`` starts a comment.
A list of patterns is equivalent to one rule per pattern. Spec strings arrive from the
network, so they are parsed and never evaluated. Those sent to clients contain no
schedules, because the server resolves them first; see `scheduled`.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from ..compressors import Then, plugins
from ..compressors.registry import CLASSES
from ..errors import SpecError
from ..schedules import Schedule
from ..types import Compressor
from .names import split_names
from .syntax import Call, Chain, Parser
from .values import settings_of

#: Maximum number of rules in a spec string; each is matched against every array name.
MAX_RULES = 256
#: Pairs of a pattern and its compressor's syntax tree; a bare compressor has the
#: pattern "".
type Trees = tuple[tuple[str, object], ...]

_AUTO = "auto"

#: Matches a ``[...]`` set, which is kept, or a character that would end a pattern,
#: which is replaced by the wildcard ``?``.
_SPECIAL = re.compile(r"\[[^\]]{0,99}\]|[,:;=\"']|(?<=\s)#")


@dataclass(frozen=True)
class Rule:
    """Use ``compressor`` for tensors whose name matches the glob ``pattern``."""

    pattern: str
    compressor: Compressor

    def __str__(self) -> str:
        return f"{self.pattern}: {self.compressor}"


def parse(text: str) -> Compressor:
    """Build a compressor from a spec string; ``str`` converts it back.

    Raises
    ------
    SpecError
        If the spec string is invalid or contains a schedule; `SettingError` if a
        setting is out of range.

    Examples
    --------
    >>> str(parse("topk(fraction=0.01)>>natural()"))
    'topk(fraction=0.01) >> natural()'
    """
    found = parse_rules(text)
    if isinstance(found, Compressor):
        return found
    msg = (
        f"spec: expected one compressor, found rules: {text[:200]!r}; rules apply to "
        "a whole model: use ModelCodec(text) or parse_rules(text)"
    )
    raise SpecError(msg)


def parse_rules(text: str) -> list[Rule] | Compressor:
    """Parse rules of the form ``pattern: compressor; ...``, or a bare compressor.

    ``exact()`` is another name for ``identity()`` in rules.

    Examples
    --------
    >>> for rule in parse_rules("*.bias: f16(); *: topk(k=9)"):
    ...     print(rule.pattern, "->", rule.compressor)
    *.bias -> f16()
    * -> topk(k=9)
    """
    return built(trees_of(text), None)


def trees_of(text: str) -> Trees:
    """Split a spec string into rules, and parse each compressor into a syntax tree.

    Raises
    ------
    SpecError
        If the spec string is invalid, or has more than `MAX_RULES` rules.
    """
    known = len(CLASSES)
    try:
        return _trees_of(text)
    except SpecError:
        plugins.load()
        if len(CLASSES) == known:
            raise
    return _trees_of(text)


def _trees_of(text: str) -> Trees:
    example = "topk(fraction=0.01) >> natural()"
    parser = Parser(text, CLASSES, "compressor", example)
    return read_rules(parser, parser.chain, "compressor")


def resolve_auto(text: str, default: str) -> str | None:
    """Put a compressor in place of each rule's ``auto``; None if there is no such rule.

    ``default`` is a bare compressor or a single rule, and may follow a schedule. It is
    returned as it is for a bare ``auto``.

    Raises
    ------
    SpecError
        If the spec string is invalid.

    Examples
    --------
    >>> resolve_auto("head.*: f16(); *: auto", "topk(k=9)")
    'head.*: f16(); *: topk(k=9)'
    """
    if text.strip().lower() == _AUTO:
        return default
    if _AUTO not in text.lower():
        return None
    plugins.load()
    parser = Parser(text, CLASSES, "compressor", "head.*: f16(); *: auto")

    def read_compressor() -> object:
        if parser.peek()[1].strip("\"'").lower() != _AUTO:
            return parser.chain()
        parser.accept(parser.peek()[0])
        return _AUTO

    trees = read_rules(parser, read_compressor, "compressor")
    if not any(tree is _AUTO for _, tree in trees):
        return None
    if not trees[0][0]:
        return default
    ((_, selected),) = trees_of(default)
    return "; ".join(f"{p}: {selected if t is _AUTO else t}" for p, t in trees)


def read_rules(parser: Parser, read: Callable[[], object], what: str) -> Trees:
    """Parse a list of rules; ``read`` parses the part that follows each pattern.

    Raises
    ------
    SpecError
        If the spec string is invalid, or has more than `MAX_RULES` rules.
    """
    trees: list[tuple[str, object]] = []
    while True:
        patterns = _read_patterns(parser, what)
        if trees and not (patterns and trees[0][0]):
            parser.fail(f"expected 'pattern: {what}' for every rule")
        tree = read()
        trees += [(pattern, tree) for pattern in patterns or [""]]
        separated = parser.separator().strip(" \t")
        if parser.at == len(parser.text):
            break
        if not separated:
            parser.end()
    if len(trees) > MAX_RULES:
        msg = f"rules: expected at most {MAX_RULES}, found {len(trees)}; use wildcards"
        raise SpecError(msg)
    return tuple(trees)


def _read_patterns(parser: Parser, what: str) -> list[str]:
    """Consume the patterns of a rule; a bare compressor has none."""
    end = _find_colon(parser.text, parser.at)
    if end is None:
        return []
    patterns = [
        _SPECIAL.sub(_escape_special, p)
        for p in split_names([parser.text[parser.at : end]])
    ]
    if not patterns:
        parser.fail(f"expected 'pattern: {what}'")
    parser.at = end + 1
    return patterns


def _find_colon(text: str, begin: int) -> int | None:
    """Find the colon of the rule at ``begin``, ignoring brackets and quotes."""
    depth, quote, last = 0, "", ","
    for at in range(begin, len(text)):
        character = text[at]
        if quote:
            quote = "" if character == quote else quote
        elif character in "\"'":
            quote = character
        elif character in "([{":
            depth += 1
        elif character in ")]}":
            depth -= 1
        elif depth == 0 and character in ":=" and text[at : at + 2] != "=>":
            return at
        elif depth == 0 and (character == ";" or (character == "\n" and last != ",")):
            return None
        if not character.isspace():
            last = character
    return None


def _escape_special(found: re.Match[str]) -> str:
    return found[0] if found[0].startswith("[") else "?"


def built(trees: Trees, round_: int | None) -> list[Rule] | Compressor:
    """Build the compressors for a round; without a round, schedules are an error."""
    if not trees[0][0]:
        return _build_compressor(trees[0][1], round_)
    return [Rule(pattern, _build_compressor(tree, round_)) for pattern, tree in trees]


def _build_compressor(tree: object, round_: int | None) -> Compressor:
    found = _evaluate(tree, round_)
    if not isinstance(found, Compressor):
        msg = f"spec: expected a compressor, found {tree}"
        raise SpecError(msg)
    return found


def _evaluate(tree: object, round_: int | None) -> object:
    """Evaluate a syntax tree for a round: a compressor, number, string or bool."""
    if isinstance(tree, Schedule):
        if round_ is None:
            msg = (
                f"spec: {tree} is a schedule, which depends on the round and is "
                "resolved by the server; pass it to Compressed(uplink=...), or use "
                "parse_scheduled(text).at(round)"
            )
            raise SpecError(msg)
        return _evaluate(tree.of(round_), round_)
    if isinstance(tree, Chain):
        return Then(
            _build_compressor(tree.first, round_), _build_compressor(tree.rest, round_)
        )
    if not isinstance(tree, Call):
        return tree
    cls = CLASSES[tree.name]
    known = settings_of(tree.name, cls)
    values = {}
    for key, given in tree.settings:
        value = _evaluate(given, round_)
        scheduled = isinstance(given, Schedule)
        values[key] = known[key].cast_number(value) if scheduled else value
    return cls(**values)
