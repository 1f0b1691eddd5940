"""The server waits for clients that connect after the run was submitted."""

import logging
from collections.abc import Sequence

import pytest

from fl_lowrank.strategies.nodes.simulated import NUM_REPRESENTATIVES
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.client_app import app
from simulations.errors import SimulationError
from simulations.messages import connecting
from simulations.messages.connecting import wait_for_clients


class GrowingGrid(LoopbackGrid):
    """A grid on which one more node connects at each poll."""

    def get_node_ids(self) -> list[int]:
        connected = super().get_node_ids()
        self.offline -= set(self.node_ids[: len(self.node_ids) - len(self.offline) + 1])
        return connected


@pytest.fixture(autouse=True)
def _fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connecting, "_POLL_SECONDS", 0.01)


def growing_grid(num_nodes: int, num_connected: int = 0) -> GrowingGrid:
    grid = GrowingGrid(app, num_nodes)
    grid.offline = set(grid.node_ids[num_connected:])
    return grid


def messages(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if "aiting" in r.getMessage()]


def test_every_partition_is_waited_for_and_named(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.INFO, "flwr"):
        assert wait_for_clients(growing_grid(3), 60) == 3
    assert [text.partition("clients: ")[2] for text in messages(caplog)] == [
        "none connected yet",
        "missing partition 1, 2",
        "missing partition 2",
    ]


def test_one_client_is_enough_to_resume() -> None:
    grid = growing_grid(3)
    assert wait_for_clients(grid, 60, for_all=False) == 3
    assert len(grid.messages) == 2  # one request and its reply


def test_the_wait_is_bounded(caplog: pytest.LogCaptureFixture) -> None:
    grid = LoopbackGrid(app, 2)
    grid.offline = {grid.node_ids[0]}
    with caplog.at_level(logging.WARNING, "flwr"):
        assert wait_for_clients(grid, 0.1) == 2
    assert "Starting without the clients of partition 0" in caplog.text
    grid.offline = set(grid.node_ids)
    with pytest.raises(SimulationError, match=r"no client connected.*--node-config"):
        wait_for_clients(grid, 0.1)


@pytest.mark.parametrize("leaving", [1, 2])
def test_a_client_that_leaves_before_it_is_asked_is_waited_for(leaving: int) -> None:
    """Flower reports all nodes that left in one error, which names none of them."""

    class Leaving(LoopbackGrid):
        times = 0

        def get_node_ids(self) -> list[int]:
            self.times += 1
            connected = self.node_ids if self.times != 2 else super().get_node_ids()
            self.gone = set(connected[:leaving]) if self.times == 1 else set()
            return connected

    grid = Leaving(app, 2)
    assert wait_for_clients(grid, 10) == 2
    assert grid.times == 3  # they have restarted


@pytest.mark.parametrize(
    ("node_configs", "found"),
    [
        ([{}, {"num-partitions": 3}], r"found 2 \(partition 0\), 3 \(partition 1\)"),
        ([{"num-partitions": 1}, {"partition-id": 0}], r"found 1 .*, 2 "),
    ],
)
def test_clients_must_agree_on_the_number_of_partitions(
    node_configs: Sequence[dict[str, int]], found: str
) -> None:
    grid = LoopbackGrid(app, 2, node_configs=node_configs)
    with pytest.raises(SimulationError, match=found):
        wait_for_clients(grid, 1)


def test_invalid_partition_id_logs_how_to_start_the_node(
    caplog: pytest.LogCaptureFixture,
) -> None:
    grid = LoopbackGrid(app, 2, node_configs=[{}, {"partition-id": "second"}])
    with caplog.at_level(logging.WARNING, "flwr"):
        assert wait_for_clients(grid, 0.1) == 2
    assert "start the SuperNode with --node-config" in caplog.text
    # If no node has a valid partition, the wait ends and the first round reports it.
    grid = LoopbackGrid(app, 2, node_configs=[{"partition-id": 7}] * 2)
    assert wait_for_clients(grid, 60) == 2


@pytest.mark.parametrize("num_nodes", [17, 100, 1000])
def test_few_nodes_of_a_simulation_are_asked(num_nodes: int) -> None:
    grid = LoopbackGrid(app, num_nodes)
    assert wait_for_clients(grid, 60) == num_nodes
    assert len(grid.messages) == 2 * NUM_REPRESENTATIVES
