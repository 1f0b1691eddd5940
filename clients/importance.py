"""Computes importance weights on a client whenever they are due.

A tensor's weights are part of its compressor's state, which is stored with the client's
state. Each solution is warm-started from the previous one. If the client's state is
lost, the weights are lost too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

import torch
from flwr.app import Context, Message
from torch import Tensor

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.arrays import copy_to_tensors
from fl_lowrank.runtime.default_device import device_of_app
from fl_lowrank.types import Importance, State

from .model_delta import TrainingResult

#: The user's function: takes parameters, request and context; returns gradients by
#: name.
GradientFn: TypeAlias = Callable[
    [dict[str, Tensor], Message, Context], Mapping[str, Tensor]
]


@dataclass
class ImportanceUpdater:
    """Refreshes the importance weights for one update.

    Attributes
    ----------
    needs : Mapping
        The tensors that need weights, with the weights' keys in the compressor state.
    gradient : callable, optional
        The user's function, see `CompressionMod`.
    message, context
        The request and the client's Context, for ``gradient``.
    num_gradients : int
        Gradients computed so far.

    Raises
    ------
    SettingError
        If tensors need weights and there is no gradient function.
    """

    needs: Mapping[str, Importance]
    gradient: GradientFn | None
    message: Message
    context: Context
    num_gradients: int = 0

    def __post_init__(self) -> None:
        if self.needs and self.gradient is None:
            msg = (
                f"{next(iter(self.needs))!r} is compressed with importance weights, "
                "which need the gradient of the local loss; write "
                "CompressionMod(gradient=fn) in the ClientApp's mods, where "
                "fn(parameters, message, context) returns the gradients by name"
            )
            raise SettingError(msg)

    def _gradient_at(self, parameters: dict[str, Tensor]) -> Mapping[str, Tensor]:
        assert self.gradient is not None
        with device_of_app():
            return self.gradient(parameters, self.message, self.context)

    def refresh_weights(
        self,
        trained: TrainingResult,
        state: State,
        to_send: Mapping[str, Tensor],
        known: Mapping[str, Tensor],
    ) -> State:
        """Solve for the weights that are due, and return the updated state.

        The weights minimize the loss after the coming step, which is ``known`` plus the
        decoded ``to_send``. One sequence of gradients serves all tensors that are due,
        while the other tensors take their full step.

        Parameters
        ----------
        trained : TrainingResult
            The model before and after training.
        state : dict
            State of the compressors.
        to_send, known : Mapping
            The tensors to compress now, and the part of the update that the server
            already has; both are multiplied by `TrainingResult.factor`.

        Raises
        ------
        InputError
            If the user's function returns no usable gradients.
        """
        from fl_lowrank.research.importance import solve

        due = {
            name: where
            for name, where in self.needs.items()
            if name in to_send and _is_due(state, where, to_send[name])
        }
        if not due:
            return state
        others = {n: x for n, x in trained.arrays.after.items() if n not in to_send}
        at = copy_to_tensors(
            {**trained.arrays.received, **trained.arrays.before, **others}
        )
        factor = trained.factor
        for name, value in to_send.items():
            at[name] = at[name] + known.get(name, 0.0) / factor
            if name not in due:
                at[name] = at[name] + value / factor
        start = {
            name: state[where.weights].reshape(to_send[name].shape)
            for name, where in due.items()
            if where.weights in state
            and state[where.weights].numel() == to_send[name].numel()
        }
        solution = solve(
            at,
            {name: to_send[name] / factor for name in due},
            self._gradient_at,
            start=start,
            num_gradients=max(where.steps for where in due.values()),
        )
        self.num_gradients += solution.num_gradients
        after = dict(state)
        for name, where in due.items():
            after[where.weights] = solution.weights[name].reshape(-1).to(torch.float32)
            after[where.age] = torch.zeros(1, dtype=torch.float32)
        return after


def _is_due(state: State, where: Importance, x: Tensor) -> bool:
    """Return whether a tensor's weights are missing, of another size, or expired."""
    weights, age = state.get(where.weights), state.get(where.age)
    fits = weights is not None and weights.numel() == x.numel()
    # The compressor counts the age modulo its refresh period, so 0 means expired.
    return not fits or age is None or not bool(age.any())
