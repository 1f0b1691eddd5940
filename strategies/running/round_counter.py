"""Counts the rounds of a custom loop from the training messages that it sends."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from flwr.app import ArrayRecord, Message

from fl_lowrank.flower.conversions import is_same


@dataclass
class RoundCounter:
    """Follows the ``server-round`` in the config, or else counts the models.

    The rule is the same whether the loop pushes and pulls or calls
    ``send_and_receive``.

    Attributes
    ----------
    round : int
        The present round of the run, including the rounds before a resume.
    """

    round: int
    _offset: int | None = None  # the run's rounds before the app's round 1
    _model: ArrayRecord | None = None
    _last_rounds: dict[int, int] = field(default_factory=dict)  # by node ID

    def advance(
        self,
        messages: Sequence[Message],
        model: ArrayRecord | None,
        *,
        has_all_replies: bool,
        is_waiting: bool,
    ) -> None:
        """Move to the round of some training messages.

        Parameters
        ----------
        messages, model
            The messages, and their model if all have the same one.
        has_all_replies : bool
            Whether all earlier training has been answered or given up.
        is_waiting : bool
            Whether the loop still waits for earlier training. It may then repeat any
            number, and is not starting again.
        """
        nodes = [message.metadata.dst_node_id for message in messages]
        last_round = max(self._last_rounds.get(node, 0) for node in nodes)
        # A loop may send one model to its clients one by one, within a round.
        is_new_model = not (model and self._model and is_same(model, self._model))
        is_next = is_new_model or (has_all_replies and last_round == self.round)

        named = read_round_number(messages[0])
        if named is None:
            if is_next:
                self.round += 1
        else:
            # A strategy counts from 1 again after a resume and in each ``start``.
            if self._offset is None:
                self._offset = self.round if named <= self.round else 0
            elif is_next and not is_waiting:
                goes_back = self._offset + named < last_round
                if named == 1 or goes_back:
                    self._offset = self.round
            self.round = self._offset + named
        self._model = model
        self._last_rounds.update(dict.fromkeys(nodes, self.round))


def read_round_number(message: Message) -> int | None:
    """Return the round that a message's config names, if it names one."""
    for record in message.content.config_records.values():
        value = record.get("server-round")
        if isinstance(value, int) and value > 0:
            return value
    return None
