"""The Python ANS coder writes, reads and rejects the same bytes as constriction."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

import fl_lowrank as fll
from fl_lowrank.codecs import ans, python_ans
from fl_lowrank.codecs.ans import ans_decode, ans_encode
from fl_lowrank.errors import WireError
from tests.golden.cases import FOLDER, SUPERSEDED, read

needs_constriction = pytest.mark.skipif(
    ans.constriction is None, reason="constriction is not installed"
)


@contextmanager
def python_coder() -> Iterator[None]:
    with patch.object(ans, "constriction", None):
        yield


def random_stream(seed: int, longest: int) -> tuple[NDArray, NDArray]:
    """Draw symbols and weights; odd seeds draw rare symbols as often as likely ones."""
    rng = np.random.default_rng(seed)
    size = rng.choice([2, 3, 17, 300, 5000])
    weights = np.ceil(rng.random(size) ** rng.integers(1, 30) * 10.0 ** (seed % 12))
    p = None if seed % 2 else weights / weights.sum()
    return rng.choice(size, rng.integers(longest), p=p).astype(np.int32), weights


def outcome(data: bytes, weights: NDArray, count: int) -> list[int] | None:
    try:
        return ans_decode(data, weights, count).tolist()
    except WireError:
        return None


@needs_constriction
@pytest.mark.parametrize(("num_streams", "longest"), [(300, 200), (2, 200_000)])
def test_both_coders_write_the_same_bytes(num_streams: int, longest: int) -> None:
    for seed in range(num_streams):
        symbols, weights = random_stream(seed, longest)
        data = ans_encode(symbols, weights)
        with python_coder():
            assert ans_encode(symbols, weights) == data
            decoded = ans_decode(data, weights, len(symbols))
        assert decoded.dtype == np.int32
        assert np.array_equal(decoded, symbols)


@needs_constriction
def test_both_coders_treat_corrupted_streams_alike() -> None:
    rng, num_accepted = np.random.default_rng(0), 0
    for seed in range(24):
        symbols, weights = random_stream(seed, 30)
        data, count = ans_encode(symbols, weights), len(symbols)
        cases = [(data, n) for n in range(count + 3)]
        cases += [(bytes(4) + data, count), (data + b"\1", count), (data * 2, count)]
        for i, byte in enumerate(data):
            flipped = bytes([byte ^ 1 << i % 8])
            changed = data[:i], data[i + 1 :], data[:i] + flipped + data[i + 1 :]
            cases += [(other, count) for other in (*changed, rng.bytes(i))]
        for other, n in cases:
            expected = outcome(other, weights, n)
            with python_coder():
                assert outcome(other, weights, n) == expected
            num_accepted += expected is not None
    assert num_accepted >= 24


@pytest.mark.parametrize(
    "weights", [[], [1.0], [0.0, 0.0], [1.0, np.inf], [1.0, np.nan], [-1.0, 3.0]]
)
def test_invalid_weights_are_rejected(weights: list[float]) -> None:
    with python_coder(), pytest.raises(WireError, match="weights"):
        ans_decode(b"\0\0\0\1", np.array(weights), 0)


@pytest.mark.parametrize("symbol", [-1, 2])
def test_symbols_outside_the_alphabet_are_rejected(symbol: int) -> None:
    with python_coder(), pytest.raises(ValueError, match="symbols from 0 to 1"):
        ans_encode(np.array([0, symbol], np.int32), np.ones(2))


def test_decoding_stops_soon_after_the_data_run_out() -> None:
    search = python_ans.bisect_right
    with (
        python_coder(),
        patch.object(python_ans, "_CHUNK", 100),
        patch.object(python_ans, "bisect_right", side_effect=search) as searched,
        pytest.raises(WireError, match="expected exactly"),
    ):
        ans_decode(b"short", np.ones(2), 10**7)
    assert searched.call_count == 100


def test_golden_messages_are_read_and_written_identically() -> None:
    goldens = map(read, [*FOLDER.glob("*.json"), *SUPERSEDED.glob("*.json")])
    num_coded = 0
    for golden in goldens:
        payload = fll.unpack(golden.message)
        expected, repacked = fll.decode(payload), fll.pack(payload)
        decode_words = python_ans.decode_words
        with (
            python_coder(),
            patch.object(python_ans, "decode_words", side_effect=decode_words) as used,
        ):
            payload = fll.unpack(golden.message)
            assert torch.equal(fll.decode(payload), expected)
            assert fll.pack(payload) == repacked
        num_coded += used.called
    assert num_coded >= 10
