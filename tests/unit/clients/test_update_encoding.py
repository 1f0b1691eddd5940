"""Which residuals a client adds to its update, keeps for later, or drops."""

import torch

from fl_lowrank.clients.update_encoding import add_residual
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason
from tests.support.mod_requests import FID, request


def test_only_an_exact_array_that_has_changed_loses_its_residual():
    plans = {
        "trained": ArrayPlan(Mode.COMPRESSED, Reason.DEFAULT, "trained"),
        "frozen": ArrayPlan(Mode.EXACT, Reason.UNCHANGED),
        "replaced": ArrayPlan(Mode.EXACT, Reason.RECOMPUTED),
    }
    state = ClientState(FID, "ef", tensors={n: torch.tensor([0.5]) for n in plans})
    update = {"trained": torch.tensor([2.0])}
    pending, to_send, _ = add_residual(state, request(), update, plans)
    assert {name: x.item() for name, x in to_send.items()} == {"trained": 2.5}
    kept = {name: x.item() for name, x in pending.tensors.items()}
    assert kept == {"trained": 2.5, "frozen": 0.5}
