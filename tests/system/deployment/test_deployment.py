"""Deployments of a real SuperLink and SuperNodes on the loopback interface."""

from pathlib import Path

import pytest

from fl_lowrank.flower.serialization import unpack
from simulations.runner.processes import marked_processes
from simulations.runner.superlink import CONNECTION
from tests.deployment.certificates import create_tls_options, make_key
from tests.deployment.federation import Federation, make_app
from tests.deployment.node import wait_for
from tests.deployment.scenario import (
    CONFIG,
    NUM_NODES,
    check_recovery,
    run_with_two_failures,
)
from tests.support.app_copy import copy_app
from tests.support.simulation_runs import ROUNDED, decentralised_in_process

pytestmark = pytest.mark.timeout(1800)

#: What the clients of decentralized training on the digits import.
DIGITS_MODULES = (
    "networkx",
    "sklearn.datasets",
    "sklearn.model_selection",
    "torch._dynamo",
)


def test_a_run_without_tls_survives_killed_nodes(tmp_path: Path) -> None:
    federation = Federation(tmp_path, NUM_NODES)
    rounds = {"num-rounds": 4, "evaluate-every": 4}
    traffic = run_with_two_failures(federation, tmp_path, {"feedback": "ef"} | rounds)
    check_recovery(federation, traffic)
    returning = federation.nodes[0]
    assert len(set(returning.ids())) == 2  # the same client has a new node ID


def test_a_run_with_tls_and_authentication_survives_killed_nodes(
    tmp_path: Path,
) -> None:
    tls = create_tls_options(tmp_path, "--enable-supernode-auth")
    keys = [make_key(tmp_path / f"key-{i}") for i in range(NUM_NODES)]
    federation = Federation(
        tmp_path,
        NUM_NODES,
        link_options=tls["link_options"],
        trust=tls["trust"],
        node_options=lambda i: (
            *tls["node_options"](i),
            *("--auth-supernode-private-key", str(keys[i])),
        ),
        before=[
            ("supernode", "register", str(key.with_suffix(".pub")), CONNECTION)
            for key in keys
        ],
    )
    traffic = run_with_two_failures(federation, tmp_path, {"feedback": "ef21"})
    check_recovery(federation, traffic)
    returning = federation.nodes[0]
    assert len(returning.ids()) == 2
    assert len(set(returning.ids())) == 1
    # The restarted node was rejected until its predecessor's heartbeat had expired.
    assert "Failed to activate SuperNode" in returning.log_path.read_text("utf-8")


def test_fedbuff_does_not_wait_for_slow_or_dead_nodes(tmp_path: Path) -> None:
    """One node is killed and one straggles; the third keeps updating the model."""
    app, federation = make_app(tmp_path / "app"), Federation(tmp_path, 3)
    asynchronous = {"strategy": "fedbuff", "concurrency": 3, "buffer-size": 1}
    with federation:
        fast, slow, dying = federation.nodes
        for node in federation.nodes:
            node.set_breakpoint("trained")
        federation.start_nodes()
        federation.start_run(app, CONFIG | asynchronous | {"num-rounds": 6})
        dying.wait_for_breakpoint("trained")
        dying.kill(permanently=True)
        slow.wait_for_breakpoint("trained")
        fast.wait_for_breakpoint("trained")
        fast.resume()
        federation.wait_for_round(2)
        slow.resume()
        # Pause again: a second reply could arrive with the last one, and stay unused.
        wait_for(lambda: any(slow.records_folder.glob("*.npz")), "the reply is saved")
        slow.set_breakpoint("trained")
        status = federation.wait_for_end()
    assert not marked_processes(federation.link.mark)
    assert status == "finished:completed", federation.read_log()
    rounds = federation.results.read_rounds()
    assert [entry["round"] for entry in rounds] == list(range(7))
    # Each reply creates a version, but simultaneous replies are counted in one entry.
    assert sum(entry["num_replies"] for entry in rounds) == 6
    members = unpack(federation.checkpoint.read_bytes())["book"]["members"]
    assert members.keys() == {fast.key, slow.key}  # the straggler's update was used


def test_deployed_decentralized_training_matches_one_process(tmp_path: Path) -> None:
    text = (
        "--train-samples 240 --batch-size 8 --device cpu --model logistic "
        "--gamma 0.3 --compressor 'topk(fraction=0.2) >> natural()' --max-steps 3"
    )
    federation = Federation(tmp_path, 4, preload=DIGITS_MODULES)
    with federation:
        federation.start_nodes()
        federation.start_run(copy_app(tmp_path / "app"), {"decentralised": text})
        status = federation.wait_for_end()
    assert not marked_processes(federation.link.mark)
    assert status == "finished:completed", federation.read_log()
    expected = decentralised_in_process(text).measure()
    (found,) = federation.results.read_rounds()
    same = expected.keys() - ROUNDED
    assert {k: found[k] for k in same} == {k: expected[k] for k in same}
    for key in ROUNDED:
        assert found[key] == pytest.approx(expected[key], rel=1e-4)
    print(found)
