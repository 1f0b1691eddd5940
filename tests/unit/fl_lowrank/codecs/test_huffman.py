"""A Huffman frame decodes only as the number of values that it holds."""

import numpy as np
import pytest

from fl_lowrank.codecs.huffman import huffman_decode, huffman_encode
from fl_lowrank.errors import WireError

VALUES = np.random.default_rng(0).geometric(0.5, 1000).astype(np.uint8)
FRAME = huffman_encode(VALUES)


def test_values_return_and_take_at_most_a_bit_above_their_entropy():
    assert len(FRAME) < (2 + 1) * len(VALUES) / 8  # the entropy is two bits
    np.testing.assert_array_equal(huffman_decode(FRAME, len(VALUES)), VALUES)


@pytest.mark.parametrize(
    ("data", "count"),
    [
        pytest.param(FRAME, 999, id="more values"),
        pytest.param(FRAME, 1001, id="fewer values"),
        pytest.param(FRAME[:-1], 1000, id="cut"),
        pytest.param(FRAME + b"\0", 1000, id="extended"),
        pytest.param(FRAME + FRAME, 1000, id="two frames"),
        pytest.param(b"", 1, id="empty"),
    ],
)
def test_any_other_length_is_rejected(data, count):
    with pytest.raises(WireError, match=f"expected a frame of {count} bytes"):
        huffman_decode(data, count)
