"""A corrupted update raises `WireError` or decodes to a valid update."""

import random
from collections.abc import Iterator
from contextlib import suppress

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.errors import WireError
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.wire.framing import open_sealed, seal
from tests.support.forged_messages import gaussian, mutated

NUM_MODELS = 500


def small_model() -> dict[str, Tensor]:
    shapes: Iterator[tuple[str, tuple[int, ...], torch.dtype]] = iter(
        [
            ("conv.weight", (4, 3, 3, 3), torch.float32),
            ("conv.bias", (4,), torch.float32),
            ("norm.weight", (4,), torch.float16),
            ("norm.running_mean", (4,), torch.float32),
            ("norm.num_batches_tracked", (), torch.int64),
            ("mask", (5,), torch.bool),
            ("empty", (0, 3), torch.float32),
            ("fc.weight", (10, 36), torch.float32),
            ("fc.bias", (10,), torch.float32),
        ]
    )
    return {
        name: gaussian(shape, dtype, i) for i, (name, shape, dtype) in enumerate(shapes)
    }


@pytest.mark.parametrize(
    "spec",
    [
        "topk(fraction=0.1) >> natural()",
        "norm.num*: exact(); mask: exact(); *bias: natural(); norm*: f16(); *: "
        "powersgd(rank=1)",
    ],
)
def test_corrupted_update_is_rejected_or_decodes_to_finite_values(spec: str) -> None:
    update = small_model()
    layout = layout_of(update)
    data, _ = ModelCodec(spec).encode(update, {}, fll.rng.stream(5))
    other, _ = ModelCodec("identity()").encode(update, {}, fll.rng.stream(6))
    bodies = [open_sealed(data).take(), open_sealed(other).take()]
    rng, accepted = random.Random(7), 0
    for _ in range(NUM_MODELS):
        with suppress(WireError):
            decoded = ModelCodec.decode(seal(mutated(bodies[0], bodies, rng)), layout)
            accepted += 1
            assert layout_of(decoded) == layout
            assert all(bool(torch.isfinite(t).all()) for t in decoded.values())
    assert 0 < accepted < NUM_MODELS // 2
    for _ in range(250):
        corrupted = mutated(data, [other], rng)
        if corrupted not in (data, other):
            with pytest.raises(WireError):
                ModelCodec.decode(corrupted, layout)
