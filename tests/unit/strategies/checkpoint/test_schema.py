"""A checkpoint names its schema, and a run keeps what an earlier default has stored."""

import pytest
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.compat.checkpoints import SCHEMA, upgrade_checkpoint
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.serialization import pack, unpack
from fl_lowrank.strategies import Compressed
from tests.support.small_runs import NUM_NODES, quadratic_app, train


def test_a_new_checkpoint_needs_no_migration(tmp_path):
    path = tmp_path / "run.ckpt"
    train(Compressed(FedAvg(), downlink="ecsq(nmse=0.1)", checkpoint=path))
    state = unpack(path.read_bytes())
    assert state["schema"] == SCHEMA
    assert b"".join(pack(upgrade_checkpoint(state))) == path.read_bytes()


def test_a_checkpoint_of_a_later_schema_is_refused_and_kept(tmp_path):
    path = tmp_path / "run.ckpt"
    data = b"".join(pack({"schema": SCHEMA + 1, "unknown": 1}))
    path.write_bytes(data)
    text = f"schema {SCHEMA} or lower, found schema {SCHEMA + 1}; install the release"
    with pytest.raises(ProtocolError, match=text):
        train(Compressed(FedAvg(), checkpoint=path, resume=path))
    assert path.read_bytes() == data


def test_a_run_with_the_former_defaults_of_client_side_clipping_resumes(tmp_path):
    path = tmp_path / "run.ckpt"

    def run(num_rounds, **settings):
        inner = FedAvg(fraction_evaluate=0.0)
        inner = DifferentialPrivacyClientSideFixedClipping(inner, 0.0, 1.0, NUM_NODES)
        strategy = Compressed(inner, checkpoint=path, **settings)
        app = quadratic_app([CompressionMod(), fixedclipping_mod])
        train(strategy, app, num_rounds=num_rounds)
        return [row["num_replies"] - row["dropped"] for row in strategy.ledger.rounds()]

    run(2, uplink="*: topk(fraction=0.3)", feedback="plain")
    assert run(3, resume=path) == [NUM_NODES] * 3
    assert run(4, resume=path) == [NUM_NODES] * 4
    assert unpack(path.read_bytes())["feedback"] == "plain"
