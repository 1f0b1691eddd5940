"""A message with a step and a smallest size, as on the downlink, is encoded rarely."""

from unittest.mock import patch

import numpy as np
import torch

from fl_lowrank import ModelCodec
from fl_lowrank.compressors.allocation.joint_quantizer import JointQuantizer
from fl_lowrank.rng import Rng

LOW_RANK = (Rng(0).normal(300, 20) * 0.7 ** torch.arange(20)) @ Rng(1).normal(20, 400)


def encode(x, spec):
    """Return the size of a message, and the number of attempts."""
    with patch.object(
        JointQuantizer, "quantize", autospec=True, side_effect=JointQuantizer.quantize
    ) as quantize:
        data, _ = ModelCodec(spec).encode({"w": x}, {}, Rng(0))
    return len(data), quantize.call_count


def test_a_step_that_is_far_too_coarse_is_not_tried():
    size, attempts = encode(LOW_RANK, "waterfill(ratio=0.01, overall=2.0, step=9.0)")
    assert 4800 / 1.2 <= size <= 4800 * 1.2
    assert attempts == 1


def test_a_size_that_no_step_yields_is_not_bisected():
    """The uniform error of a first message costs either nothing or a bit per entry."""
    noise = np.random.default_rng(0).uniform(-0.3, 0.3, LOW_RANK.shape)
    x = LOW_RANK + torch.from_numpy(noise).float()
    size, attempts = encode(x, "waterfill(ratio=0.02, overall=2.0, step=9.0)")
    assert encode(x, "waterfill(overall=2.0)")[0] < size <= 9600 * 1.2
    assert attempts <= 3
