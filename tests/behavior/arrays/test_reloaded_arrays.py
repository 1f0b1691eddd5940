"""Sites that start late recognize the frozen array that they load from their file."""

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAdam, FedAvg

from clients import received_model
from fl_lowrank.downlink.reference_model import fingerprint_original
from tests.support.federations import Federation, draw

FIRST = {"backbone": 0.15 * draw(0), "head": 0.05 * draw(1)[:20]}
FINGERPRINT = fingerprint_original("backbone", torch.from_numpy(FIRST["backbone"]))


def train_head(model, client, round_):
    return FIRST | {"head": model["head"] + 0.01 * draw(client, round_)[:20]}


@pytest.mark.parametrize("stop", [None, 2])
@pytest.mark.parametrize("base", [FedAvg, FedAdam])
def test_a_late_site_does_not_upload_its_backbone(base, stop, tmp_path):
    run = Federation(FIRST, train_head, base=base, num_clients=4)
    run.sample = lambda round_: (0, 1) if round_ < 3 else (1, 2, 3)
    path = tmp_path / "run.ckpt"
    loop = {"over_grid": True, "names_strategy": base is FedAdam}
    if stop:
        run.run(stop, **loop, checkpoint=path)
        run.initial = run.models[-1]
        run.sample = lambda _: (1, 2, 3)
    run.run(4, **loop, resume=path if stop else None)
    moved = run.models[-1]["backbone"] - FIRST["backbone"]
    assert 0.0 < np.linalg.norm(moved) < 2e-4 * np.linalg.norm(FIRST["backbone"])
    assert run.ledger.rounds()[-2]["bytes_up"] < 3 * FIRST["head"].nbytes


#: Each differs from the first model by less than a mean, or a server optimizer, rounds.
ROUNDED = FIRST | {"backbone": FIRST["backbone"] * np.float32(1.0 + 2e-7)}
SIMILAR = FIRST | {"backbone": FIRST["backbone"] + 1e-5 * draw(2)}


@pytest.mark.parametrize(
    ("second", "other"),
    [
        pytest.param((1, 0), ROUNDED, id="same round, first"),
        pytest.param((0, 1), ROUNDED, id="same round, last"),
        pytest.param((1,), ROUNDED | {"head": -FIRST["head"]}, id="unrelated, later"),
        pytest.param((1,), SIMILAR, id="similar, later"),
    ],
)
@pytest.mark.parametrize("over_grid", [False, True], ids=["strategy", "loop"])
def test_no_site_gets_the_fingerprint_of_another_model(
    second, other, over_grid, monkeypatch
):
    known, copies = {}, received_model.Copies
    originals = []

    def record_copies(first=b"", sent=frozenset()):
        originals.append(sent)
        return copies(first, sent)

    def train(model, client, round_):
        known.setdefault(client, set()).update(originals[-1])
        return train_head(model, client, round_) | {"backbone": model["backbone"]}

    def edit(model, round_, client):
        return other if client else model

    monkeypatch.setattr(received_model, "Copies", record_copies)
    run = Federation(FIRST, train, edit, lambda r: (0,) if r == 1 else second)
    run.run(3, over_grid=over_grid)
    assert [FINGERPRINT in known[client] for client in (0, 1)] == [True, False]
