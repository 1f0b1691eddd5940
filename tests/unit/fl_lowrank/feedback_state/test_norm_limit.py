"""Tests for rejecting updates far larger than both recent and concurrent ones."""

import math

import pytest

from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.feedback_state.update_statistics import (
    NormLimit,
    UpdateNorm,
    decode_and_check_norms,
)


def rejected(limit: NormLimit, *norms: float, first: bool = False) -> set[int]:
    """Check one norm per client in a round, and return the rejected clients."""
    found = decode_and_check_norms(
        range(len(norms)),
        lambda clients: [norms[i] for i in clients],
        lambda i, norm: [UpdateNorm(limit, str(i), norm, first)],
    )
    return {i for i, update in found if isinstance(update, ProtocolError)}


def test_norm_far_above_recent_and_concurrent_ones_is_rejected() -> None:
    limit = NormLimit(10.0)
    assert not rejected(limit, 1.0, 2.0, 3.0, 2.9)
    assert rejected(limit, 1.0, 25.0, 2.4, 24.0) == {1}
    text = r"is 25, more than the limit of 24; .* max_norm=10 .* max_norm=None"
    with pytest.raises(ProtocolError, match=text):
        limit.check(UpdateNorm(limit, "1", 25.0))


def test_limit_grows_with_the_number_of_examples() -> None:
    limit = NormLimit(10.0)
    assert rejected(limit, 1.0, 1.0, 5000.0) == {2}
    limit.check(UpdateNorm(limit, "2", 5000.0, num_examples=1000))
    with pytest.raises(ProtocolError):
        limit.check(UpdateNorm(limit, "2", 20_000.0, num_examples=1000))


def test_updates_as_large_as_early_ones_are_accepted_after_convergence() -> None:
    limit = NormLimit(1000.0)
    for exponent in range(30):
        assert not rejected(limit, *[10.0**-exponent] * 3)
    assert rejected(limit, 1e-30, 1e-30, 1e-30, 5.0, 1e3) == {4}


def test_model_norm_sets_a_lower_bound_on_the_limit() -> None:
    limit = NormLimit(1000.0)
    rejected(limit, 1e-9, 1e-9)
    with pytest.raises(ProtocolError, match="limit of 20;"):
        limit.check(UpdateNorm(limit, "0", 21.0, model_norm=lambda: 2.0))
    limit.check(UpdateNorm(limit, "0", 19.0, model_norm=lambda: 2.0))


def test_rejected_norms_do_not_become_typical() -> None:
    limit = NormLimit(10.0)
    rejected(limit, 1.0, 1.0)
    for _ in range(100):
        assert rejected(limit, 1.0, 11.0) == {1}


@pytest.mark.parametrize("num_clients", [1, 2, 3, 10])
def test_norm_of_the_majority_becomes_typical(num_clients: int) -> None:
    """This happens after a warm-up, which starts with a learning rate near zero."""
    limit = NormLimit(10.0)
    for _ in range(50):
        assert not rejected(limit, *[1e-6] * num_clients)
    for _ in range(50):
        assert not rejected(limit, *[1.0] * num_clients)


def test_half_of_the_clients_cannot_override_recent_norms() -> None:
    for honest in range(1, 5):
        limit = NormLimit(10.0)
        rejected(limit, 1.0, 1.0)
        norms = [1.0] * honest + [1e3] * honest
        assert rejected(limit, *norms) == set(range(honest, 2 * honest))


def is_accepted(limit: NormLimit, client: str, norm: float) -> bool:
    """Check a single update, and return whether it was accepted."""
    ((_, found),) = decode_and_check_norms(
        [norm], list, lambda *_: [UpdateNorm(limit, client, norm)]
    )
    return not isinstance(found, ProtocolError)


def test_single_update_is_compared_with_the_last_other_client() -> None:
    limit = NormLimit(10.0)
    assert all(is_accepted(limit, str(i % 3), 1.0) for i in range(20))
    assert not any(
        is_accepted(limit, "0", 1e3) for _ in range(5)
    )  # no other client agrees
    assert is_accepted(limit, "1", 1.0)
    assert not is_accepted(limit, "2", 1e3)
    assert is_accepted(limit, "0", 1e3)
    assert is_accepted(limit, "2", 1e3)


def test_first_messages_are_compared_with_each_other() -> None:
    """A late joiner sends its full vector, while the others send only differences."""
    limit = NormLimit(10.0)
    rejected(limit, 100.0, 120.0, first=True)
    for norm in (5.0, 0.5, 0.05, 1e-3):
        rejected(limit, norm, norm)
    assert limit.accept_if_typical(150.0, first=True)
    assert not limit.accept_if_typical(150.0)


def test_norm_limit_follows_slow_changes() -> None:
    limit = NormLimit(3.0)
    norm = 1.0
    for _ in range(5000):
        assert not rejected(limit, norm)
        norm *= 1.0005
    assert not limit.accept_if_typical(1e5)


def test_zero_updates_are_accepted() -> None:
    limit = NormLimit(10.0)
    for _ in range(5):
        assert not rejected(limit, 0.0, 0.0)
    assert not rejected(limit, 0.0, 1.0)


@pytest.mark.parametrize("factor", [None, 10.0])
@pytest.mark.parametrize("norm", [1e19, math.inf, math.nan])
def test_absurd_norms_are_always_rejected(factor: float | None, norm: float) -> None:
    limit = NormLimit(factor)
    assert rejected(limit, norm, norm, 1.0) == {0, 1}
    assert rejected(limit, norm) == {0}
    assert not rejected(limit, 2.0, 2.0)


def test_max_norm_must_exceed_one() -> None:
    for factor in (1.0, 0.0, -3.0, math.nan):
        with pytest.raises(SettingError, match="max_norm above 1"):
            NormLimit(factor)
