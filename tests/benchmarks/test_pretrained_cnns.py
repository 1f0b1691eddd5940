"""A new client's copy of a pretrained network predicts what the server's does."""

import pytest

from benchmarks.manual.first_messages import EQUAL_LIMITS, measure

pytestmark = [pytest.mark.slow, pytest.mark.network]


def test_a_first_copy_of_mobilenet_keeps_its_logits():
    equal = measure("MobileNetV3-small", EQUAL_LIMITS)
    default = measure("MobileNetV3-small", "default")
    assert default["error"] <= 0.03 < equal["error"]
    assert default["bits"] <= 1.12 * equal["bits"]
