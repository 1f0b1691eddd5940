"""Compressors and rules whose settings change from round to round."""

from dataclasses import dataclass, field

from ..compressors import plugins
from ..errors import CompressionError
from ..schedules import Schedule
from ..types import Compressor
from .rules import Trees, built, trees_of
from .syntax import Call, Chain, check_length


def parse_scheduled(text: str | Compressor) -> Scheduled:
    """Parse a spec string whose settings may be schedules.

    A `Compressor` instance, including a third-party one, is accepted too.

    Raises
    ------
    SpecError
        If the spec string is invalid; `SettingError` if a setting is out of range in
        any round.

    Examples
    --------
    >>> scheduled = parse_scheduled("topk(fraction=linear(0.5, 0.1, rounds=9))")
    >>> scheduled.at(1), scheduled.at(5), scheduled.at(100)
    ('topk(fraction=0.5)', 'topk(fraction=0.3)', 'topk(fraction=0.1)')
    """
    if isinstance(text, Compressor):
        plugins.register_parts(text)
        text = str(text)
    return Scheduled(trees_of(text))


@dataclass(frozen=True)
class Scheduled:
    """A compressor or rules as a function of the round, for use on the server.

    ``str`` returns the spec string for `parse_scheduled`. The settings are validated
    for the first round, for all endpoints and steps of the schedules, and for a sample
    of the rounds in between.

    Parameters
    ----------
    trees : tuple of (str, object)
        Pairs of a pattern and its compressor's syntax tree; a bare compressor has the
        pattern "".

    Raises
    ------
    SettingError, SpecError
        If the settings of some round are invalid; the message names the round.
    """

    trees: Trees
    #: The distinct spec strings of the validated rounds, including the first and last.
    texts: tuple[str, ...] = field(init=False, compare=False, repr=False)
    _key_rounds: frozenset[int] = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        turns = frozenset[int]().union(*(_key_rounds(tree) for _, tree in self.trees))
        object.__setattr__(self, "_key_rounds", turns)
        texts = dict.fromkeys(map(self._format_round, sorted(turns | {1})))
        object.__setattr__(self, "texts", tuple(texts))

    def __str__(self) -> str:
        return "; ".join(f"{p}: {tree}" if p else str(tree) for p, tree in self.trees)

    def at(self, round_: int) -> str:
        """Return the spec string for a round, counted from the start of the run."""
        return self._format_round(round_) if self._key_rounds else self.texts[0]

    def _format_round(self, round_: int) -> str:
        try:
            rules = built(self.trees, round_)
            parts = [rules] if isinstance(rules, Compressor) else rules
            text = "; ".join(map(str, parts))
            check_length(text)
        except CompressionError as error:
            if not self._key_rounds:
                raise  # no schedule, so the round is irrelevant
            msg = f"in round {round_}: {error}"
            raise type(error)(msg) from error
        return text


def _key_rounds(tree: object) -> set[int]:
    """Return the rounds at which to validate the schedules in a syntax tree."""
    match tree:
        case Schedule():
            return tree.turns().union(*map(_key_rounds, tree.parts()))
        case Chain():
            return _key_rounds(tree.first) | _key_rounds(tree.rest)
        case Call():
            return set[int]().union(*(_key_rounds(value) for _, value in tree.settings))
    return set()
