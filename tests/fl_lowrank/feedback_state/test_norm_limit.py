"""What is far above the usual, and above what others send, is left out."""

from __future__ import annotations

import math

import pytest

from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.feedback_state.update_statistics import (
    NormLimit,
    UpdateNorm,
    decode_and_check_norms,
)


def left_out(limit: NormLimit, *norms: float, first: bool = False) -> set[int]:
    """Judge the norms of a round, one for each client; give the clients left out."""
    found = decode_and_check_norms(
        range(len(norms)),
        lambda clients: [norms[i] for i in clients],
        lambda i, norm: [UpdateNorm(limit, str(i), norm, first)],
    )
    return {i for i, update in found if isinstance(update, ProtocolError)}


def test_norm_far_above_recent_and_concurrent_ones_is_rejected() -> None:
    limit = NormLimit(10.0)
    assert not left_out(limit, 1.0, 2.0, 3.0, 2.9)
    assert left_out(limit, 1.0, 25.0, 2.4, 24.0) == {1}
    text = r"is 25, more than the limit of 24; .* max_norm=10 .* max_norm=None"
    with pytest.raises(ProtocolError, match=text):
        limit.check(UpdateNorm(limit, "1", 25.0))


def test_a_client_with_more_examples_may_move_further() -> None:
    limit = NormLimit(10.0)
    assert left_out(limit, 1.0, 1.0, 5000.0) == {2}
    limit.check(UpdateNorm(limit, "2", 5000.0, num_examples=1000))
    with pytest.raises(ProtocolError):
        limit.check(UpdateNorm(limit, "2", 20_000.0, num_examples=1000))


def test_updates_as_large_as_early_ones_are_accepted_after_convergence() -> None:
    limit = NormLimit(1000.0)
    for exponent in range(30):
        assert not left_out(limit, *[10.0**-exponent] * 3)
    assert left_out(limit, 1e-30, 1e-30, 1e-30, 5.0, 1e3) == {4}


def test_the_norm_of_the_model_sets_a_least_limit() -> None:
    limit = NormLimit(1000.0)
    left_out(limit, 1e-9, 1e-9)
    with pytest.raises(ProtocolError, match="limit of 20;"):
        limit.check(UpdateNorm(limit, "0", 21.0, model_norm=lambda: 2.0))
    limit.check(UpdateNorm(limit, "0", 19.0, model_norm=lambda: 2.0))


def test_rejected_norms_do_not_become_typical() -> None:
    limit = NormLimit(10.0)
    left_out(limit, 1.0, 1.0)
    for _ in range(100):
        assert left_out(limit, 1.0, 11.0) == {1}


@pytest.mark.parametrize("num_clients", [1, 2, 3, 10])
def test_norm_of_the_majority_becomes_typical(num_clients: int) -> None:
    """The first epoch of a warm-up has a learning rate of nearly nothing."""
    limit = NormLimit(10.0)
    for _ in range(50):
        assert not left_out(limit, *[1e-6] * num_clients)
    for _ in range(50):
        assert not left_out(limit, *[1.0] * num_clients)


def test_half_of_a_round_cannot_outvote_the_last_ones() -> None:
    for honest in range(1, 5):
        limit = NormLimit(10.0)
        left_out(limit, 1.0, 1.0)
        norms = [1.0] * honest + [1e3] * honest
        assert left_out(limit, *norms) == set(range(honest, 2 * honest))


def heard(limit: NormLimit, client: str, norm: float) -> bool:
    """Judge an update that comes alone; say whether it was accepted."""
    ((_, found),) = decode_and_check_norms(
        [norm], list, lambda *_: [UpdateNorm(limit, client, norm)]
    )
    return not isinstance(found, ProtocolError)


def test_single_update_is_compared_with_the_last_other_client() -> None:
    limit = NormLimit(10.0)
    assert all(heard(limit, str(i % 3), 1.0) for i in range(20))
    assert not any(heard(limit, "0", 1e3) for _ in range(5))  # nobody vouches for it
    assert heard(limit, "1", 1.0)
    assert not heard(limit, "2", 1e3)
    assert heard(limit, "0", 1e3)
    assert heard(limit, "2", 1e3)


def test_first_messages_are_compared_with_each_other() -> None:
    """A client that joins late sends everything, others only what has changed."""
    limit = NormLimit(10.0)
    left_out(limit, 100.0, 120.0, first=True)
    for norm in (5.0, 0.5, 0.05, 1e-3):
        left_out(limit, norm, norm)
    assert limit.accept_if_typical(150.0, first=True)
    assert not limit.accept_if_typical(150.0)


def test_norm_limit_follows_slow_changes() -> None:
    limit = NormLimit(3.0)
    norm = 1.0
    for _ in range(5000):
        assert not left_out(limit, norm)
        norm *= 1.0005
    assert not limit.accept_if_typical(1e5)


def test_updates_that_are_zero_are_usual() -> None:
    limit = NormLimit(10.0)
    for _ in range(5):
        assert not left_out(limit, 0.0, 0.0)
    assert not left_out(limit, 0.0, 1.0)


@pytest.mark.parametrize("factor", [None, 10.0])
@pytest.mark.parametrize("norm", [1e19, math.inf, math.nan])
def test_absurd_norms_are_always_rejected(factor: float | None, norm: float) -> None:
    limit = NormLimit(factor)
    assert left_out(limit, norm, norm, 1.0) == {0, 1}
    assert left_out(limit, norm) == {0}
    assert not left_out(limit, 2.0, 2.0)


def test_max_norm_must_exceed_one() -> None:
    for factor in (1.0, 0.0, -3.0, math.nan):
        with pytest.raises(SettingError, match="max_norm above 1"):
            NormLimit(factor)
