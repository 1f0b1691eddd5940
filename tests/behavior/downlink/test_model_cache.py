"""Clients cache the model that they evaluate, and do not download it twice."""

from collections import Counter

import pytest
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg, Result

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.fleet import WEIGHTS, Fleet, forget_state
from tests.support.small_runs import (
    NUM_NODES,
    initial_arrays,
    quadratic_app,
    record_of,
    train,
)

UPLINK = "*: topk(fraction=0.3)"


def run(
    fraction_train: float = 1.0,
    fraction_evaluate: float = 1.0,
    num_nodes: int = NUM_NODES,
    forgets_after: int = 0,
    kind: type[FedAvg] = FedAvg,
) -> tuple[Result, Counter[tuple[str, bool]]]:
    """Train 4 rounds; count messages by type and by whether they hold the model."""
    grid = LoopbackGrid(quadratic_app(), num_nodes)
    seen: Counter[tuple[str, bool]] = Counter()

    def record_message(message: Message) -> None:
        for record in message.content.array_records.values():
            seen[message.metadata.message_type, "w" in record] += 1

    def forget(server_round: int, arrays: ArrayRecord) -> None:
        if server_round and server_round == forgets_after:
            grid.forget(grid.node_ids[1])

    grid.on_request = record_message
    inner = kind(
        fraction_train=fraction_train,
        fraction_evaluate=fraction_evaluate,
        min_train_nodes=1,
        min_evaluate_nodes=0,
    )
    strategy = Compressed(inner, UPLINK, "ef(ahead=0)", downlink=None, seed=0)
    arrays = initial_arrays(buffers=True)
    result = train(strategy, grid=grid, arrays=arrays, num_rounds=4, evaluate_fn=forget)
    return result, seen


@pytest.fixture
def deployed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the server behave as if a SuperLink had started it."""
    monkeypatch.setattr("fl_lowrank.strategies.running.run.is_deployed", lambda: True)


def test_caching_does_not_change_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    plain, before = run()
    monkeypatch.setattr("fl_lowrank.strategies.running.run.is_deployed", lambda: True)
    kept, after = run()
    assert kept.arrays == plain.arrays
    assert before == {("train", True): 16, ("evaluate", True): 16}
    assert after == {("train", True): 4, ("train", False): 12, ("evaluate", True): 16}


@pytest.mark.usefixtures("deployed")
def test_model_is_not_cached_if_few_evaluating_clients_train_next() -> None:
    _, seen = run(fraction_train=0.05, num_nodes=20)
    assert seen == {("train", True): 4, ("evaluate", True): 80}


@pytest.mark.usefixtures("deployed")
def test_client_that_lost_the_cached_model_receives_it_again() -> None:
    result, seen = run(forgets_after=2)
    replies = [m["num_replies"] for m in result.train_metrics_clientapp.values()]
    assert replies == [4, 4, 4, 4]
    assert seen["train", False] == 12
    assert seen["evaluate", True] == 16


class Personalizing(FedAvg):
    def _construct_messages(self, record, node_ids, message_type):
        for index, node in enumerate(sorted(node_ids)):
            own = ArrayRecord({**record["arrays"]})
            own["w"] = Array(own["w"].numpy() + index)
            yield Message(RecordDict({**record, "arrays": own}), node, message_type)


def test_personal_models_are_cached_too(request: pytest.FixtureRequest) -> None:
    plain, _ = run(kind=Personalizing)
    request.getfixturevalue("deployed")
    kept, seen = run(kind=Personalizing)
    assert kept.arrays == plain.arrays
    assert seen["train", False] == 12


@pytest.mark.usefixtures("deployed")
def test_the_cache_of_a_client_without_state_is_tried_at_growing_intervals() -> None:
    fleet = Fleet(2, outer_mods=[forget_state])
    Compressed(FedAvg(), UPLINK, downlink=None, seed=0).start(
        fleet, record_of(w=WEIGHTS), 16
    )
    assert fleet.calls[0] == 32
    # In rounds 2, 3, 5, 8 and 12.
    assert sum(not sent.is_uncompressed for sent in fleet.broadcasts) == 5
