"""A consensus relay and its nodes, without Flower, on a network that loses messages."""

import random
from collections.abc import Callable, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from fl_lowrank import rng
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.research.consensus import (
    Flows,
    Relay,
    RelayMessage,
    Rows,
    client_state,
)
from fl_lowrank.rng import Rng
from fl_lowrank.wire.requests import TRAIN, Reply, Request

#: Local training between two messages: (node, round, model) to the trained model.
Training = Callable[[int, int, Mapping[str, Tensor]], dict[str, Tensor]]


class ConsensusNetwork:
    """Connects a relay to its nodes, and serializes every message.

    ``total`` is the expected sum of all models, in float64: the initial models plus all
    local updates.
    """

    def __init__(
        self,
        flows: Flows,
        initial: Mapping[str, Tensor],
        codec: str = "identity()",
        *,
        loss: float = 0.0,
        seed: int = 0,
    ) -> None:
        self.relay = Relay(flows, initial)
        self.codec = codec
        self.loss = loss
        self.memories: list[ClientState | None] = [None] * flows.topology.num_nodes
        self.total = len(self.memories) * self.relay.rows.join(initial).double()
        self.away: set[int] = set()
        self.num_mixed = 0
        self._random = random.Random(seed)

    def round(self, number: int, edges: Tensor, training: Training) -> None:
        """Exchange messages with the nodes at the ends of ``edges``, then mix."""
        ends = torch.cat([e[edges] for e in self.relay.flows.topology.ends()])
        for i in sorted(set(ends.tolist()) - self.away):
            draws = rng.stream(7, number, i).key
            asked = self.relay.write(
                i, TRAIN, deadline=1e12, codec=self.codec, draws=draws
            )
            if self._is_lost():
                continue
            data = self._answer(i, number, *asked, training)
            if self._is_lost():
                continue
            reply = self.relay.claim(i, data)
            if reply is not None:
                self.relay.enter(i, reply)
        self.num_mixed += len(self.relay.mix(edges))

    def missing(self) -> Tensor:
        """Return the sum of all models and undelivered flows, minus ``total``."""
        found = torch.zeros_like(self.total)
        for memory, client, copy in zip(
            self.memories, self.relay.clients, self.relay.public, strict=True
        ):
            if memory is None:
                found += copy
            else:
                found += self.model(memory)
            if client.flow is not None and (
                memory is None or memory.generation != client.flow_id
            ):
                found += client.flow
        return found - self.total

    def model(self, memory: ClientState) -> Tensor:
        """Return the model in a client state, in float64."""
        parts = []
        for name in self.relay.rows.mixed:
            x, rest = (memory.tensors[key + name] for key in ("model/", "rest/"))
            parts.append((x.double() + rest).reshape(-1))
        return torch.cat(parts)

    def models(self) -> Tensor:
        """Return all models, with shape (n, d)."""
        return torch.stack([self.model(m) for m in self.memories if m is not None])

    def distance(self) -> float:
        """Return the largest distance from the mean model, relative to its norm."""
        models = self.models()
        mean = models.mean(dim=0)
        return float((models - mean).norm(dim=1).max() / mean.norm())

    def _answer(
        self,
        i: int,
        number: int,
        request: Request,
        relay_message: RelayMessage,
        training: Training,
    ) -> bytes:
        request, relay_message = (
            Request.unpack(request.pack()),
            RelayMessage.unpack(relay_message.pack()),
        )
        rows = Rows(relay_message.layout, request.exact)
        memory = client_state.apply_request(
            self.memories[i], request, relay_message, rows
        )
        answer = Reply(
            request.run_id,
            0,
            request.request_id,
            0,
            1,
            0.0,
            False,
            lossy=b"",
            exact=b"",
        )
        if memory is None:
            return answer.pack()
        before = client_state.model_of(rows, memory.tensors)
        after = training(i, number, before)
        moved = [after[n].double() - before[n].double() for n in rows.mixed]
        self.total += torch.cat([x.reshape(-1) for x in moved])
        memory = replace(
            memory, tensors=client_state.record_training(memory.tensors, before, after)
        )
        memory, update_id, lossy, exact = client_state.encode_outgoing_message(
            memory, request, rows
        )
        self.memories[i] = memory
        return replace(
            answer,
            generation=memory.generation,
            base=memory.base,
            update_id=update_id,
            lossy=lossy,
            exact=exact,
        ).pack()

    def _is_lost(self) -> bool:
        return self._random.random() < self.loss


def noisy(step: float) -> Training:
    """Return a training function with random steps, seeded by node and round."""

    def train(i: int, number: int, model: Mapping[str, Tensor]) -> dict[str, Tensor]:
        source: Rng = rng.stream(11, i, number)
        return {
            name: x + step * source.child(name).normal(*x.shape).to(x.dtype)
            for name, x in model.items()
        }

    return train


def pulled(i: int, number: int, model: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Move 20% of the way to the node's own target."""
    del number
    source: Rng = rng.stream(12, i)
    return {
        name: x - 0.2 * (x - 1.0 - source.child(name).normal(*x.shape).to(x.dtype))
        for name, x in model.items()
    }


def idle(i: int, number: int, model: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the model unchanged."""
    del i, number
    return dict(model)
