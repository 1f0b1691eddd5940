"""The server resolves schedules, and sends clients the current round's settings."""

from itertools import pairwise

import pytest
from flwr.app import ConfigRecord, Message
from flwr.serverapp.strategy import (
    FedAvg,
)

import fl_lowrank as fll
from fl_lowrank.errors import ProtocolError, SettingError, SpecError
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    distance,
    initial_arrays,
    logged,
    quadratic_app,
    record_requests,
    train,
)

#: How many of the 30 entries are kept in each round.
KEPT = [30, 24, 18, 12, 6, 6, 6]
UPLINK = "*: topk(fraction=linear(1.0, 0.2, rounds=5))"


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_bytes_follow_the_schedule(feedback: str) -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    requests = record_requests(grid)
    strategy = Compressed(FedAvg(), UPLINK, feedback, seed=0)
    result = train(strategy, grid=grid, num_rounds=len(KEPT))
    specs = [r.codec for r in requests]
    assert all(str(fll.parse_rules(text)[0]) == text for text in specs)
    fractions = [
        float(text.removeprefix("*: topk(fraction=").removesuffix(")"))
        for text in specs
    ]
    # Every node gets two requests per round: train and evaluate.
    assert fractions == [k / DIM for k in KEPT for _ in range(2 * NUM_NODES)]
    sizes = [int(row["bytes_up"]) // NUM_NODES for row in strategy.ledger.rounds()]
    steps = [before - after for before, after in pairwise(sizes)]
    assert all(abs(step - 4 * 6) <= 6 for step in steps[:4])  # float32, and positions
    assert all(abs(step) <= 2 for step in steps[4:])
    assert result.arrays is not None


def test_feedback_state_survives_a_change_of_compressor() -> None:
    """Once its compressor is lossless, EF21 takes the same steps as FedAvg."""
    before = train(
        Compressed(FedAvg(), "*: topk(k=3)", "ef21", seed=0), num_rounds=2
    ).arrays
    uplink = "*: steps(topk(k=3), at=3, then=identity())"
    after = train(Compressed(FedAvg(), uplink, "ef21", seed=0), num_rounds=4).arrays
    exact = train(FedAvg(), num_rounds=2, arrays=before).arrays
    assert distance(exact, after) < 1e-6 < distance(before, after)


def test_warm_starts_reset_when_the_rank_changes() -> None:
    uplink = "*: powersgd(rank=steps(2, at=3, then=1))"
    strategy = Compressed(FedAvg(), uplink, seed=0)
    with logged() as lines:
        train(strategy, num_rounds=5)
    assert not lines
    sizes = [int(row["bytes_up"]) for row in strategy.ledger.rounds()]
    assert sizes[0] == sizes[1] == sizes[2] + NUM_NODES * 4 * (5 + 6)  # one column
    assert sizes[2] == sizes[3] == sizes[4]


def test_clients_reject_an_unresolved_schedule() -> None:
    class Bad(Compressed):
        def configure_train(self, *args: object, **options: object) -> list[Message]:
            messages = list(super().configure_train(*args, **options))
            for message in messages:
                record = message.content["config"]
                request = Request.unpack(record[REQUEST_KEY])
                text = "topk(fraction=linear(0.5, 0.1, rounds=9))"
                changed = {**vars(request), "codec": text}
                record[REQUEST_KEY] = Request(**changed).pack()
            return messages

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    with (
        logged() as lines,
        pytest.raises(ProtocolError, match=r"a schedule, .* resolved by the server"),
    ):
        train(Bad(FedAvg(), "topk(k=3)"), grid=grid, num_rounds=3)
    assert any("is a schedule" in line for line in lines)


@pytest.mark.parametrize(
    ("uplink", "feedback", "pattern"),
    [
        # Only the last round's variance is too large.
        ("*: randk(fraction=linear(1.0, 0.4, rounds=9))", "ef", "shrunk"),
        ("*: steps(randk(k=3), at=5, then=topk(k=3))", "diana", "unbiased"),
    ],
)
def test_every_round_of_a_schedule_must_suit_the_feedback_method(
    uplink: str, feedback: str, pattern: str
) -> None:
    strategy = Compressed(FedAvg(), uplink, feedback, seed=0)
    with pytest.raises(SettingError, match=pattern):
        train(strategy)
    assert strategy.ledger.rounds() == []


def test_dianas_rate_is_set_by_the_round_with_the_most_variance() -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    requests = record_requests(grid)
    uplink = "*: randk(k=linear(30, 3, rounds=4))"
    train(Compressed(FedAvg(), uplink, "diana", seed=0), grid=grid, num_rounds=5)
    used = {r.feedback for r in requests}
    assert used == {f"diana(rate={3 / 30})"}


def test_invalid_schedules_are_rejected_at_construction() -> None:
    with pytest.raises(SettingError, match="in round 9: topk: expected fraction"):
        Compressed(FedAvg(), "topk(fraction=linear(0.5, 0, rounds=9))")
    text = "a: steps(f16(), at=9, then=budget(bytes=9)); *: budget(bytes=9)"
    with pytest.raises(SpecError, match="at most one budget"):
        Compressed(FedAvg(), text)
    with pytest.raises(SettingError, match="found a schedule"):
        Compressed(FedAvg(), "topk(k=3)", "ef21sgdm(momentum=linear(1, 0.1, rounds=9))")


def test_schedules_follow_the_server_round() -> None:
    """A loop that skips to a later round gets that round's settings."""
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    strategy = Compressed(FedAvg(), UPLINK, seed=0)
    train(strategy, grid=grid, num_rounds=1)
    config = ConfigRecord({"lr": 0.1})
    messages = strategy.configure_train(4, initial_arrays(), config, grid)
    for message in messages:
        request = Request.unpack(message.content["config"][REQUEST_KEY])
        assert request.codec == "*: topk(fraction=0.4)"
