"""Computes importance weights on a client whenever they are due.

A tensor's weights are part of its compressor's state, which is stored with the client's
state. Each solution is warm-started from the previous one. If the client's state is
lost, the weights are lost too.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from logging import WARNING

import torch
from flwr.app import Context, Message
from torch import Tensor

from fl_lowrank.errors import InputError, SettingError, log
from fl_lowrank.flower.conversions import copy_to_tensors
from fl_lowrank.model.lazy import select
from fl_lowrank.model.survey import survey_update
from fl_lowrank.plan.relations import UNKNOWN_SOURCE
from fl_lowrank.plan.rules import Mode
from fl_lowrank.runtime.default_device import device_of_app
from fl_lowrank.types import Importance, State

from .model_delta import TrainingResult
from .storage.default import hide_own_records

#: The user's function: takes parameters, request and context; returns gradients by
#: name.
type GradientFn = Callable[
    [dict[str, Tensor], Message, Context], Mapping[str, Tensor | None]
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
                "CompressionMod(gradient=fn) or CompressedClient(client, gradient=fn), "
                "with fn = fl_lowrank.clients.build_gradient_fn(model, loss_fn)"
            )
            raise SettingError(msg)

    def _call_gradient(self, arrays: dict[str, Tensor]) -> Mapping[str, Tensor | None]:
        """Call the user's function, and turn its exception into a refusal.

        The server would take any other exception for a failure of training, and suspect
        the compressed model.
        """
        assert self.gradient is not None
        arrays = {n: x for n, x in arrays.items() if not n.endswith(UNKNOWN_SOURCE)}
        try:
            with device_of_app(), hide_own_records(self.context):
                return self.gradient(arrays, self.message, self.context)
        except Exception as error:
            log(WARNING, "Traceback of the gradient function:", exc_info=error)
            msg = (
                "the gradient function for importance weights raised "
                f"{type(error).__name__}: {error}"
            )
            raise InputError(msg) from error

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
            If the user's function raises, or returns no usable gradients.
        """
        from fl_lowrank.research.importance import solve

        compressed = [
            name
            for name in to_send
            if name in self.needs and trained.plans[name].mode is Mode.COMPRESSED
        ]
        # Frozen and repeated tensors never reach their compressor, whose state would
        # stay due in every round.
        zeros, _, tied = survey_update(
            select(to_send, compressed), with_norms=False, with_ties=True
        )
        unused = {*zeros, *tied}
        due = {
            name: self.needs[name]
            for name in compressed
            if name not in unused and _is_due(state, self.needs[name], to_send[name])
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
            if tied.get(name, name) not in due:
                at[name] = at[name] + value / factor
        start = {
            name: state[where.weights].reshape(to_send[name].shape)
            for name, where in due.items()
            if where.weights in state
            and state[where.weights].numel() == to_send[name].numel()
        }

        def compute_gradients(arrays: dict[str, Tensor]) -> Mapping[str, Tensor | None]:
            for name, first in tied.items():
                if first in due:  # the server applies one update to both
                    arrays[name] = arrays[first] + (at[name] - at[first])
            return self._call_gradient(arrays)

        solution = solve(
            at,
            {name: to_send[name] / factor for name in due},
            compute_gradients,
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
