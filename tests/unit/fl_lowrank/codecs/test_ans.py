"""Tests for ANS coding, with both constriction and the Python coder."""

import numpy as np
import pytest

from fl_lowrank.codecs import ans
from fl_lowrank.codecs.ans import ans_decode, ans_encode
from fl_lowrank.errors import WireError

WEIGHTS = np.array([5.0, 1.0, 2.0])
SYMBOLS = np.array([0, 2, 0, 1, 0, 2, 0, 0, 0, 1] * 3, dtype=np.int32)


class NativePanic(BaseException):
    """Mimics the panic of a native library, which is not an Exception."""


@pytest.fixture(autouse=True, params=["constriction", "python"])
def _coder(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run every test with both coders."""
    if request.param == "python":
        monkeypatch.setattr(ans, "constriction", None)
    else:
        pytest.importorskip("constriction")


def test_bytes_are_pinned() -> None:
    data = ans_encode(SYMBOLS, WEIGHTS)
    assert data.hex() == "051d9854c47454d104"
    assert ans_decode(data, WEIGHTS, 30).tolist() == SYMBOLS.tolist()


def test_ten_million_likely_symbols_take_at_most_five_bytes() -> None:
    symbols = np.zeros(10_000_000, dtype=np.int32)
    assert len(ans_encode(symbols, np.array([1e7, 1.0]))) <= 5


def test_wrong_count_is_rejected_even_if_a_symbol_costs_no_bits() -> None:
    # From a zero state, the first symbol of the alphabet could be read forever.
    data = ans_encode(SYMBOLS, WEIGHTS)
    for count in [*range(30), *range(31, 100)]:
        with pytest.raises(WireError, match="expected exactly"):
            ans_decode(data, WEIGHTS, count)


def test_padding_is_rejected() -> None:
    with pytest.raises(WireError, match="found padding"):
        ans_decode(ans_encode(SYMBOLS, WEIGHTS) + b"\x00", WEIGHTS, 30)


def test_native_panic_is_a_wire_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def panic(*_: object) -> None:
        raise NativePanic("index out of bounds")

    monkeypatch.setattr(ans, "_decode_words", panic)
    with pytest.raises(WireError, match="index out of bounds"):
        ans_decode(b"\x01", WEIGHTS, 1)


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, MemoryError])
def test_interrupts_are_not_turned_into_wire_errors(
    monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    def interrupt(*_: object) -> None:
        raise error

    monkeypatch.setattr(ans, "_decode_words", interrupt)
    with pytest.raises(error):
        ans_decode(b"\x01", WEIGHTS, 1)
