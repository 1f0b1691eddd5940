"""Entropy coding of symbols with asymmetric numeral systems (ANS).

The coder is ``constriction`` if that package is installed, and otherwise `python_ans`,
which is slower. Both write the same bytes and reject the same streams.

Probabilities are fixed-point numbers with 24 bits, so a stream of ten million equal
symbols takes a few bytes (about 440 with 12-bit tables). Weights are integers stored as
float64 whose sum is below 2**53. Every partial sum is therefore exact, and the encoder
and the decoder build the same table on any machine.

The encoder starts from the state ``2**24`` instead of zero, and the decoder must end
there. Once all words are consumed, each decoded symbol strictly lowers a state of
``2**24`` or more, so a wrong count or missing bytes are detected. From the state zero,
the first symbol of the alphabet could be decoded indefinitely. This check costs about
as much as one symbol.

References
----------
J. Duda, "Asymmetric numeral systems", arXiv 1311.2540.
R. Bamler, "Understanding entropy coding with asymmetric numeral systems (ANS)",
arXiv 2201.01741 (constriction).
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..errors import WireError
from . import python_ans

try:
    import constriction
except ImportError:
    constriction = None

_INITIAL_STATE = 1 << 24


def ans_encode(symbols: NDArray[np.int32], weights: NDArray[np.float64]) -> bytes:
    """Encode symbols, each in about ``-log2(weight / sum(weights))`` bits.

    Parameters
    ----------
    symbols : ndarray of int32
        One-dimensional, values in ``[0, len(weights))``.
    weights : ndarray of float64
        At least two positive integers.

    Returns
    -------
    bytes
        The coder's words, little-endian, without trailing zero bytes.
    """
    if constriction is None:
        words = python_ans.encode_words(symbols, weights, _INITIAL_STATE)
    else:
        initial = np.array([_INITIAL_STATE], dtype=np.uint32)
        coder = constriction.stream.stack.AnsCoder(initial)
        coder.encode_reverse(symbols, _categorical(weights))
        words = coder.get_compressed()
    return words.astype("<u4", copy=False).tobytes().rstrip(b"\x00")


def ans_decode(
    data: bytes, weights: NDArray[np.float64], count: int
) -> NDArray[np.int32]:
    """Decode the output of :func:`ans_encode`, and reject any other bytes.

    Parameters
    ----------
    data : bytes
        The complete output of :func:`ans_encode`.
    weights : ndarray of float64
        The weights that the symbols were encoded with.
    count : int
        Number of symbols to decode.

    Returns
    -------
    ndarray of int32
        Values in ``[0, len(weights))``.

    Raises
    ------
    WireError
        If the bytes do not hold exactly `count` symbols.
    """
    if data.endswith(b"\x00"):
        raise WireError(
            "ans_decode: expected a nonzero last byte, found padding; the data are "
            "extended or corrupted"
        )
    if len(data) > (most := 4 * count + 8):  # a word for each symbol, and the state
        raise WireError(
            f"ans_decode: expected exactly {count} symbols in at most {most} bytes, "
            f"found {len(data)}; the data are extended or corrupted"
        )
    words = np.frombuffer(data + bytes(-len(data) % 4), dtype="<u4").astype(np.uint32)
    try:
        symbols = _decode_words(words, weights, count)
    except KeyboardInterrupt, SystemExit, MemoryError:
        raise
    except BaseException as error:  # a Rust panic does not derive from Exception
        raise WireError(
            f"ans_decode: expected {count} symbols in {len(data)} bytes, found data "
            f"that the coder rejects ({error}); the data are corrupted"
        ) from error
    if symbols is None:
        raise WireError(
            f"ans_decode: expected exactly {count} symbols in {len(data)} bytes, "
            "found another number; the data are truncated, extended or corrupted"
        )
    return symbols


def _decode_words(
    words: NDArray[np.uint32], weights: NDArray[np.float64], count: int
) -> NDArray[np.int32] | None:
    """Decode ``count`` symbols; return None unless they are the complete stream."""
    if constriction is None:
        return python_ans.decode_words(words, weights, count, _INITIAL_STATE)
    coder = constriction.stream.stack.AnsCoder(words)
    symbols: NDArray[np.int32] = coder.decode(_categorical(weights), count)
    return symbols if coder.pos() == (0, _INITIAL_STATE) else None


def _categorical(weights: NDArray[np.float64]) -> Any:
    """Build the entropy model of ``constriction`` for these weights."""
    return constriction.stream.model.Categorical(weights, perfect=False)
