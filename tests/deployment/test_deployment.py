"""Real processes on the loopback: SuperLink and SuperNodes, as a user deploys them."""

from __future__ import annotations

from pathlib import Path

import pytest

from fl_lowrank.flower.serialization import unpack
from simulations.runner.processes import marked_processes
from simulations.runner.superlink import CONNECTION
from tests.deployment.certificates import make_certificates, make_key
from tests.deployment.federation import Federation, make_app
from tests.deployment.node import wait_for
from tests.deployment.scenario import (
    CONFIG,
    NUM_NODES,
    check_what_is_left,
    two_nodes_die,
)
from tests.simulations.runs import ROUNDED, copy_app, decentralised_in_process

pytestmark = pytest.mark.timeout(1800)


@pytest.mark.slow(minutes=3)
def test_insecure(tmp_path: Path) -> None:
    federation = Federation(tmp_path, NUM_NODES)
    rounds = {"num-rounds": 5, "evaluate-every": 5}
    traffic = two_nodes_die(federation, tmp_path, {"feedback": "ef"} | rounds)
    check_what_is_left(federation, traffic)
    returning = federation.nodes[0]
    assert len(set(returning.ids())) == 2  # another node id, the same client


@pytest.mark.slow(minutes=3)
def test_with_tls_and_known_nodes(tmp_path: Path) -> None:
    folder = make_certificates(tmp_path)
    ca = folder / "ca.crt"
    keys = [make_key(tmp_path / f"key-{i}") for i in range(NUM_NODES)]
    federation = Federation(
        tmp_path,
        NUM_NODES,
        link_options=(
            *("--ssl-ca-certfile", str(ca)),
            *("--ssl-certfile", str(folder / "server.pem")),
            *("--ssl-keyfile", str(folder / "server.key")),
            "--enable-supernode-auth",
        ),
        trust=f'root-certificates = "{ca}"',
        node_options=lambda i: (
            *("--root-certificates", str(ca)),
            *("--auth-supernode-private-key", str(keys[i])),
        ),
        before=[
            ("supernode", "register", str(key.with_suffix(".pub")), CONNECTION)
            for key in keys
        ],
    )
    traffic = two_nodes_die(federation, tmp_path, {"feedback": "ef21"})
    check_what_is_left(federation, traffic)
    returning = federation.nodes[0]
    assert len(returning.ids()) == 2
    assert len(set(returning.ids())) == 1
    # Until the silence of the dead one was noticed, the new one was refused.
    assert "Failed to activate SuperNode" in returning.log_path.read_text("utf-8")


@pytest.mark.slow(minutes=3)
def test_nobody_waits_for_slow_and_dead_nodes(tmp_path: Path) -> None:
    """One node is killed at work, one is slow, and the third makes new versions."""
    app, federation = make_app(tmp_path / "app"), Federation(tmp_path, 3)
    asynchronous = {"strategy": "fedbuff", "concurrency": 3, "buffer-size": 1}
    with federation:
        fast, slow, dying = federation.nodes
        for node in (slow, dying):
            node.stop_at("trained")
        federation.start_nodes()
        federation.start_run(app, CONFIG | asynchronous | {"num-rounds": 6})
        dying.wait_until_at("trained")
        dying.kill(for_good=True)
        slow.wait_until_at("trained")
        before = len(federation.results.read_rounds())
        federation.wait_for_round(before + 1)  # two versions more
        slow.go_on()
        # A second reply could arrive together with the last one, and be left over.
        wait_for(lambda: any(slow.records_folder.glob("*.npz")), "the reply is saved")
        slow.stop_at("trained")
        status = federation.wait_for_end()
    assert not marked_processes(federation.link.mark)
    assert status == "finished:completed", federation.said()
    rounds = federation.results.read_rounds()
    assert [entry["round"] for entry in rounds] == list(range(7))
    # Replies that come together count in one version, though each makes its own.
    assert sum(entry["num_replies"] for entry in rounds) == 6
    members = unpack(federation.checkpoint.read_bytes())["book"]["members"]
    assert members.keys() == {fast.key, slow.key}  # what was slow still counts


@pytest.mark.slow(minutes=3)
def test_agents_without_a_centre(tmp_path: Path) -> None:
    text = (
        "--train-samples 240 --batch-size 8 --device cpu --model logistic "
        "--gamma 0.3 --compressor 'topk(fraction=0.2) >> natural()' --max-steps 3"
    )
    federation = Federation(tmp_path, 4)
    with federation:
        federation.start_nodes()
        federation.start_run(copy_app(tmp_path / "app"), {"decentralised": text})
        status = federation.wait_for_end()
    assert not marked_processes(federation.link.mark)
    assert status == "finished:completed", federation.said()
    alone = decentralised_in_process(text).measure()
    (found,) = federation.results.read_rounds()
    same = alone.keys() - ROUNDED
    assert {k: found[k] for k in same} == {k: alone[k] for k in same}
    for key in ROUNDED:
        assert found[key] == pytest.approx(alone[key], rel=1e-4)
    print(found)
