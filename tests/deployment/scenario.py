"""The failure scenario of the deployment tests, and the checks that follow it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl_lowrank.strategies.ledger import Ledger
from simulations.runner.processes import marked_processes
from tests.deployment.federation import Federation, make_app
from tests.deployment.run_records import RunRecords
from tests.deployment.traffic import Traffic, check_traffic

NUM_NODES = 3
#: Each message starts a process. This task needs neither scikit-learn nor
#: flwr-datasets, which take seconds to import.
CONFIG = {
    "dataset": "dialogues",
    "partition": "natural",
    "model": "transformer",
    "local-steps": 2,
    "batch-size": 4,
    "num-rounds": 3,
    "fraction-evaluate": 0.0,
    "evaluate-every": 3,
}


def run_with_two_failures(
    federation: Federation, folder: Path, config: Mapping[str, Any]
) -> Traffic:
    """Kill two of three nodes in round 2, and restart one of them.

    The restarted node has saved an update that never arrives. The other node is killed
    before it saves anything. The third node holds round 2 open until the first is back,
    and round 3 until the first has replied, so no round depends on the machine's speed.

    Returns
    -------
    Traffic
        The third node's traffic, from its reply in round 1 on.
    """
    app = make_app(folder / "app")
    with federation:
        returning, dying, staying = federation.nodes
        returning.set_breakpoint("saved", first_round=2)
        dying.set_breakpoint("trained", first_round=2)
        staying.set_breakpoint("trained", first_round=2)
        staying.set_breakpoint("saved", first_round=1)
        federation.start_nodes()
        # A lossless downlink keeps its compression error out of the model.
        federation.start_run(app, CONFIG | {"downlink": "identity()"} | config)
        staying.wait_for_breakpoint("saved")
        before = staying.relay.traffic()
        staying.resume()
        returning.wait_for_breakpoint("saved")
        returning.kill(permanently=False)
        dying.wait_for_breakpoint("trained")
        dying.kill(permanently=True)
        returning.wait_until_connected(times=2)
        staying.wait_for_breakpoint("trained")
        staying.set_breakpoint("saved", first_round=3)
        staying.resume()
        staying.wait_for_breakpoint("saved")
        returning.wait_until_replied()
        staying.resume()
        status = federation.wait_for_end()
        traffic = staying.relay.traffic().since(before)
    assert not marked_processes(federation.link.mark)
    assert status == "finished:completed", federation.read_log()
    return traffic


def check_recovery(federation: Federation, traffic: Traffic) -> None:
    """Check the participants, their updates, and the surviving node's traffic."""
    returning, dying, staying = federation.nodes
    rounds = federation.results.read_rounds()
    replies = [entry["num_replies"] for entry in rounds]
    # A node with a new ID must register again, and rounds do not wait for that.
    assert (replies[:3], replies[-1]) == ([0, 3, 1], 2), federation.read_log()
    records = RunRecords(federation)
    trained = {
        key: [u.round for u in updates] for key, updates in records.updates.items()
    }
    rejoined = [number for number, count in enumerate(replies) if count == 2]
    all_rounds = [*range(1, len(replies))]
    assert trained == {
        returning.key: [1, 2, *rejoined],
        dying.key: [1],
        staying.key: all_rounds,
    }
    first, lost, *later = records.updates[returning.key]
    assert records.applied == {
        returning.key: [first, *later],
        dying.key: records.updates[dying.key],
        staying.key: records.updates[staying.key],
    }
    # The restarted client resumed from its last committed update.
    assert lost.reply.base == later[0].reply.base == first.reply.update_id
    assert not later[0].reply.error_dropped
    assert records.state["book"]["num_resets"] == 0
    ledger = Ledger.resumed(records.state["ledger"])
    staying_replies = [u.reply for u in records.updates[staying.key]]
    print(check_traffic(traffic, ledger, staying.key, staying_replies, after_round=1))
