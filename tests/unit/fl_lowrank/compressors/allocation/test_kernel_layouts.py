"""`Waterfill` finds the low rank of a kernel in the layout of any framework."""

import math

import pytest
import torch

from fl_lowrank import ModelCodec
from fl_lowrank.compressors.lowrank.matrix_shape import (
    choose_matrix_shape,
    matrix_shape,
)
from fl_lowrank.model.codec import layout_of
from fl_lowrank.rng import Rng


def count_bytes(kernel):
    update = {"kernel": kernel}
    data, _ = ModelCodec("waterfill(nmse=0.01)").encode(update, {}, Rng(0))
    error = ModelCodec.decode(data, layout_of(update))["kernel"] - kernel
    assert error.square().sum() <= 0.01 * kernel.square().sum()
    return len(data)


@pytest.mark.parametrize(
    ("shape", "order"),
    [
        pytest.param((64, 32, 5), (2, 1, 0), id="1D"),
        pytest.param((64, 32, 3, 3), (2, 3, 1, 0), id="2D"),
        pytest.param((32, 3, 7, 7), (2, 3, 1, 0), id="stem"),
        pytest.param((64, 96, 1, 1), (2, 3, 1, 0), id="pointwise"),
        pytest.param((16, 16, 3, 3, 3), (2, 3, 4, 1, 0), id="3D"),
        pytest.param((256, 1, 5, 5), (2, 3, 0, 1), id="Keras depthwise"),
        pytest.param((256, 1, 5, 5), (2, 3, 1, 0), id="Flax depthwise"),
        pytest.param((128, 4, 32), (0, 1, 2), id="attention query"),
        pytest.param((128, 4, 32), (1, 2, 0), id="attention output"),
    ],
)
def test_a_channels_last_kernel_costs_as_much_as_its_matrix(shape, order):
    matrix = Rng(0).normal(shape[0], 3) @ Rng(1).normal(3, math.prod(shape[1:]))
    kernel = matrix.reshape(shape).permute(order).contiguous()
    assert count_bytes(kernel) <= 1.1 * count_bytes(matrix)


@pytest.mark.parametrize(
    "shape",
    [
        (10, 512),
        (6, 1, 5, 5),
        (16, 6, 5, 5),
        (8, 3, 7, 7),
        (2, 64, 3, 3),
        (3, 64, 9, 9),
        (96, 1, 7, 7),
        (32, 32, 39),
        (8, 4, 3, 3, 3),
    ],
)
def test_kernels_of_pytorch_keep_their_outputs_as_rows(shape):
    assert choose_matrix_shape(shape) == matrix_shape(shape)


@pytest.mark.parametrize("shape", [(0, 3, 8), (3, 0, 8), (3, 8, 0)])
def test_an_empty_kernel_is_encoded(shape):
    assert count_bytes(torch.zeros(shape)) == count_bytes(torch.zeros(0, 0, 0))
