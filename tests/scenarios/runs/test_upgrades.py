"""Runs resume after a change of the wire format, and work with older clients."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from flwr.app import Context, Message
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.codecs import packed_symbols
from fl_lowrank.compat.specs import BEFORE_NMSE, BEFORE_WATERFILL
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.strategies import Compressed, Consensus
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire import framing, payloads
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.support.forged_messages import packing_all
from tests.support import decentralised_runs as federation
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    Killed,
    fedavg_by_hand,
    initial_arrays,
    logged,
    quadratic_app,
    train,
)
from tests.support.downlink_runs import DOWNLINK, inner
from tests.support.older_clients import FirstRelease, ThirdRelease

pytestmark = pytest.mark.ci

UPLINK = "*: topk(fraction=0.5)"


@pytest.mark.parametrize(
    ("feedback", "memory", "lost", "usable"),
    [
        ("ef", "sum", 0, NUM_NODES),  # residuals are stored already updated
        ("ef(precision=bfloat16)", "sum", 0, NUM_NODES),
        # The server learns of the lost state from these replies, and cannot use them.
        ("ef21", "sum", NUM_NODES, 0),
        ("ef21", "per-node", NUM_NODES, NUM_NODES),
    ],
)
def test_a_run_resumes_with_pending_updates_in_an_older_format(
    feedback: str,
    memory: str,
    lost: int,
    usable: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """At the upgrade, the clients' last updates are not acknowledged yet."""
    path = tmp_path / "c"

    def make() -> Compressed:
        plain = FedAvg(fraction_evaluate=0.0)
        return Compressed(plain, UPLINK, feedback, memory=memory, checkpoint=path, seed=0)

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    before = train(make(), grid=grid, num_rounds=3).arrays["w"].numpy()
    monkeypatch.setattr(framing, "VERSION", framing.VERSION + 1)
    strategy = make()
    with logged() as lines:
        result = train(strategy, grid=grid, num_rounds=8, resume=path)
    assert sum("feedback state was reset" in line for line in lines) == lost
    found = [r["num_replies"] - r["dropped"] for r in strategy.ledger.rounds()]
    assert found == [NUM_NODES] * 3 + [usable] + [NUM_NODES] * 4
    assert np.linalg.norm(result.arrays["w"].numpy() - before) > 0.1


@pytest.mark.slow
def test_neighbours_restart_from_their_public_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server dies before an evaluation acknowledges the nodes' last messages."""
    path, app = tmp_path / "c", federation.App()

    def make() -> Consensus:
        settings = {"evaluate_every": 100, "checkpoint": path}
        return Consensus(federation.MIXING, **federation.COMPRESSED, **settings)

    def die(message: Message) -> None:
        if message.metadata.message_type == "evaluate":
            raise Killed

    grid = LoopbackGrid(app.app, NUM_NODES)
    grid.on_request = die
    with pytest.raises(Killed):
        federation.train(make(), app, 3, grid)
    grid.on_request = None
    monkeypatch.setattr(framing, "VERSION", framing.VERSION + 1)
    with logged() as lines:
        result, _ = federation.train(make(), app, 6, grid, resume=path)
    assert any("feedback state was reset" in line for line in lines)
    mixed = [m["num_mixed"] for m in result.train_metrics_clientapp.values()]
    assert mixed == [NUM_NODES] * 6


@pytest.mark.slow
def test_a_client_that_has_missed_models_gets_a_full_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "c"

    def make() -> Compressed:
        return Compressed(inner(0.5), UPLINK, downlink=DOWNLINK, checkpoint=path, seed=0)

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    train(make(), grid=grid, num_rounds=7)
    monkeypatch.setattr(framing, "VERSION", framing.VERSION + 1)
    strategy = make()
    with logged() as lines:
        train(strategy, grid=grid, num_rounds=12, resume=path)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [2] * 12
    assert not any("expected format version" in x for x in lines if "state" not in x)






@pytest.mark.slow
@pytest.mark.parametrize("downlink", ["ecsq(nmse=0.1)", None])
def test_clients_of_the_first_release_train_with_a_new_server(
    downlink: str | None,
) -> None:
    """The run includes a round with a learning rate of 0, which they do not support."""

    class Annealed(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            config["lr"] = 0.0 if server_round == 3 else LR
            return super().configure_train(server_round, arrays, config, grid)

    models = []
    strategy = Compressed(Annealed(), "*: topk(fraction=0.5)", downlink=downlink, seed=0)
    with logged() as lines:
        result = train(
            strategy,
            quadratic_app([FirstRelease()]),
            arrays=initial_arrays(buffers=True),
            num_rounds=12,
            evaluate_fn=lambda _, arrays: models.append(arrays["w"].numpy()),
        )
    assert models[3].tolist() == models[2].tolist()
    assert (
        sum("the learning rate of this round is 0" in line for line in lines)
        == NUM_NODES
    )
    expected = fedavg_by_hand(11, range(NUM_NODES))
    error = np.linalg.norm(result.arrays["w"].numpy() - expected)
    assert error < 0.1 * np.linalg.norm(expected)


@pytest.mark.parametrize("mod", [CompressionMod, FirstRelease])
def test_symbols_are_packed_only_if_all_clients_support_it(
    mod: type[CompressionMod],
) -> None:
    strategy = Compressed(inner(0.5), "*: ecsq(nmse=0.1)", downlink="ecsq(nmse=0.1)", seed=0)
    write = mock.Mock(wraps=packed_symbols._write)
    with packing_all(), mock.patch.object(packed_symbols, "_write", write):
        train(strategy, quadratic_app([mod()]), num_rounds=3)
    assert write.called == (mod is CompressionMod)


@pytest.mark.parametrize("classed", [False, True])
@pytest.mark.parametrize("direction", ["up", "down"])
def test_classed_symbols_are_used_only_if_the_receiver_supports_them(
    direction: str, classed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    class VersionedMod(CompressionMod):
        """Sees the request of an older server, unless ``classed`` is set."""

        def _serve(self, message, context, call_next, request):
            request = request if classed else replace(request, protocol_version=4)
            return super()._serve(message, context, call_next, request)

    encode = mock.Mock(wraps=payloads.encode_classed_symbols)
    monkeypatch.setattr(payloads, "encode_classed_symbols", encode)
    spec = "*: waterfill(overall=0.3)"
    if direction == "up":
        strategy, mod = Compressed(inner(1.0), spec, seed=0), VersionedMod()
    else:
        strategy, mod = (
            Compressed(inner(1.0), "identity()", downlink=spec, seed=0),
            CompressionMod(),
        )
        monkeypatch.setattr(
            "fl_lowrank.clients.request_mod.NEWEST", 5 if classed else 4
        )
    train(strategy, quadratic_app([mod]), num_rounds=3)
    assert encode.called == classed
