"""A new client's copy of a pretrained network predicts what the server's does."""

from unittest import mock

import pytest

from benchmarks.manual.first_messages import measure
from fl_lowrank.downlink.target import Target
from simulations.data.dataset import data_folder

pytestmark = pytest.mark.network


@pytest.mark.skipif(not data_folder(), reason="needs CIFAR-10")
def test_a_first_copy_of_mobilenet_keeps_its_logits():
    with mock.patch.object(Target, "typical_numel", 1):  # equal limits for all sizes
        equal = measure("MobileNetV3-small", "default")
    default = measure("MobileNetV3-small", "default")
    assert default["error"] <= 0.03 < equal["error"]
    assert default["bits"] <= 1.12 * equal["bits"]
