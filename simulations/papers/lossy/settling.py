"""The commit protocol of `Compressed`, which tolerates lost messages."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback_state.client import (
    ClientState,
    commit_or_roll_back,
    new_update_id,
)
from fl_lowrank.feedback_state.server import AggregatedFeedbackState, StagedUpdate
from fl_lowrank.model.codec import layout_of
from fl_lowrank.tools.testing import Fault
from fl_lowrank.wire.requests import Reply, Request

from .ends import VECTOR, CommitRule, Saved, replies

_EXACT = fll.ModelCodec("identity()")


@dataclass
class CommitOnAck(CommitRule):
    """The client commits an update only after the server has acknowledged it.

    The server side is that of ``Compressed`` with ``memory="sum"``.

    Attributes
    ----------
    save_first : bool
        Save the state to disk before the reply is sent, as
        `fl_lowrank.clients.FileHome` does. If False, the state is saved afterwards, as
        Flower saves its Context. A client that is killed in between then loses an
        update that the server has applied, and the state of all clients is reset.
    """

    save_first: bool = True
    memories: AggregatedFeedbackState = field(init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.memories = AggregatedFeedbackState(self.feedback)

    def _exchange(
        self,
        number: int,
        gradients: Tensor,
        asked: Iterable[int],
        faults: Sequence[Fault],
    ) -> Tensor | None:
        staged: list[StagedUpdate] = []
        arrived = torch.zeros(self.dimension, dtype=torch.float64)
        for i in asked:
            request = self.memories.open_request(str(i))
            if not faults[i].request:
                continue
            before = self.settled(self.saved[i], request)
            after, sent = self._compress_gradient(number, i, before, gradients[i])
            update_id = new_update_id()
            crash = faults[i].crash
            if crash is None or (crash == "after_reply" and self.save_first):
                self.saved[i] = replace(after, pending=(update_id, sent))
            if not replies(faults[i]):
                continue
            # No payload is needed: the decoded vector is known.
            reply = Reply.to(request, base=before.base, update_id=update_id)
            try:
                self.memories.close_request(str(i), reply)
            except ProtocolError:
                continue  # state loss: the state of all clients is reset
            staged.append(StagedUpdate(str(i), update_id, weight=1.0))
            arrived += sent[VECTOR]
        if not staged:
            self.memories.roll_back()
            return None
        members = self.memories.clients.keys() | {s.client for s in staged}
        mean = self._mean(self.memories.total, arrived, len(members))
        self.memories.stage_updates(staged, {VECTOR: arrived})
        self.memories.commit(number)
        return mean

    def settled(self, saved: Saved, request: Request) -> Saved:
        """Commit or roll back a client's pending update, as the request says."""
        memory = ClientState(
            run_id=self.memories.run_id,
            feedback=str(self.feedback),
            generation=saved.generation,
            base=saved.base,
            tensors=dict(saved.memory),
            state=saved.state,
        )
        if saved.pending is not None:
            update_id, sent = saved.pending
            payload, _ = _EXACT.encode(sent, {}, fll.rng.stream(0))
            memory = replace(memory, pending=(update_id, payload))
        after = commit_or_roll_back(memory, request, layout_of(saved.memory))
        found = replace(self._empty(), generation=after.generation, base=after.base)
        if not after.tensors:
            return found
        return replace(found, memory=after.tensors, state=after.state)
