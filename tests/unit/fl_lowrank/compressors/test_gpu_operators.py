"""No compressor calls an operator that PyTorch would send to Triton on a GPU.

Triton compiles a kernel at first use, which takes seconds, needs a C compiler, and
warns. The operators are the same on every device, so the CPU can record them.
"""

import re

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fl_lowrank import ModelCodec, decode, parse
from fl_lowrank.compressors.plugins import BUILTIN_NAMES
from fl_lowrank.compressors.registry import list_examples
from fl_lowrank.defaults import PRESETS
from fl_lowrank.model.codec import layout_of
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.rng import Rng
from tests.support.instances import EXAMPLE_SHAPE

EXAMPLES = {text for name in BUILTIN_NAMES for text in list_examples(name)}
SPECS = sorted(EXAMPLES | {re.sub(r"rank=\d+", "rank=1", text) for text in EXAMPLES})
#: The example's matrix, a head of two classes, a head of one, and a kernel.
SHAPES = EXAMPLE_SHAPE, (2, 600), (1, 600), (8, 3, 3, 3)


class TritonCalls(TorchDispatchMode):
    """Records the shapes of batched products of inner size 1."""

    def __init__(self):
        super().__init__()
        self.shapes = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket is torch.ops.aten.bmm and args[0].shape[2] == 1:
            self.shapes.append([tuple(x.shape) for x in args])
        return func(*args, **(kwargs or {}))


def draw_tensors(shapes):
    """Yield noise of each shape, and a tensor that nearly has rank 1."""
    for i, shape in enumerate(shapes):
        rng = Rng(i)
        noise = rng.normal(*shape)
        columns = rng.child("right").normal(1, *shape[1:])
        rows = rng.child("left").normal(shape[0], *[1] * (len(shape) - 1))
        yield from (noise, rows * columns + 0.01 * noise)


def test_products_of_inner_size_1_are_all_that_reaches_triton():
    """A newer PyTorch may send further operators, which `TritonCalls` must learn."""
    registry = pytest.importorskip("torch._native.registry")
    assert set(registry.get_dsl_operations("triton")) <= {"bmm"}
    with TritonCalls() as calls:
        torch.ones(2, 3, 1) @ torch.ones(2, 1, 4)
        torch.ones(2, 3, 2) @ torch.ones(2, 2, 4)
    assert calls.shapes == [[(2, 3, 1), (2, 1, 4)]]


@pytest.mark.parametrize("spec", SPECS)
def test_no_compressor_reaches_triton(spec):
    compressor = parse(spec)
    for x in draw_tensors(SHAPES):
        with TritonCalls() as calls:
            payload, _ = compressor.encode(x, compressor.init(x.shape), Rng(0))
            decode(payload)
        assert not calls.shapes


@pytest.mark.parametrize("preset", PRESETS)
def test_no_preset_reaches_triton(preset):
    """Matrices with more rows take another path, and those of one shape a batch."""
    shapes = *SHAPES, (2, 600), (200, 300)
    update = {str(i): x for i, x in enumerate(draw_tensors(shapes))}
    for round_ in 1, 100:
        codec = ModelCodec(parse_scheduled(PRESETS[preset].uplink).at(round_))
        with TritonCalls() as calls:
            data, _ = codec.encode(update, {}, Rng(0))
            codec.decode(data, layout_of(update))
        assert not calls.shapes
