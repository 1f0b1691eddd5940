"""Tests that tied tensors are encoded once and decoded under all their names."""

import pytest
import torch
from torch import Tensor

from fl_lowrank import Compressor, ModelCodec
from fl_lowrank.codecs.numbers import write_varint
from fl_lowrank.errors import WireError
from fl_lowrank.model.codec import layout_of, read_sizes
from fl_lowrank.model.compressed_sum import UpdateSum
from fl_lowrank.rng import stream
from fl_lowrank.wire.framing import seal
from tests.support.instances import INSTANCES
from tests.support.update_sums import parse_update

DRAWS = stream(1, "tied")


def update(seed: int, *, tied: bool = True) -> dict[str, Tensor]:
    draws = DRAWS.child(seed)
    embedding = draws.normal(60, 20)
    head = embedding.clone() if tied else draws.child(1).normal(60, 20)
    return {"embed": embedding, "mid": draws.child(2).normal(60, 20), "head": head}


def encoded(x: dict[str, Tensor], spec: str | Compressor) -> bytes:
    return ModelCodec(spec).encode(x, {}, DRAWS)[0]


@pytest.mark.parametrize("compressor", INSTANCES, ids=str)
def test_every_compressor_sends_tied_tensors_once(compressor: Compressor) -> None:
    x = update(0)
    once = {name: x[name] for name in ("embed", "mid")}
    data, alone = encoded(x, compressor), encoded(once, compressor)
    assert abs(len(data) - len(alone)) <= 8
    sizes = read_sizes(data, list(x))
    assert sizes["embed", "head"] == 0  # the tie costs no extra payload
    assert sorted({name for names in sizes for name in names}) == sorted(x)
    found = ModelCodec.decode(data, layout_of(x))
    sender = ModelCodec(compressor).encode(x, {}, DRAWS)
    for name, reconstructed in sender.reconstruct(layout_of(x)).items():  # no decoding
        assert torch.equal(reconstructed, found[name])
    assert torch.equal(found["head"], found["embed"])
    found["embed"] += 1.0  # they do not share storage
    assert not torch.equal(found["head"], found["embed"])


def test_other_tensors_are_not_tied() -> None:
    """Covers tensors that differ, are all zero, or match different rules."""
    for spec, x in [
        ("*: topk(k=30)", update(0, tied=False)),
        ("*: topk(k=30)", {n: torch.zeros(30, 20) for n in "ab"}),
        ("head: identity(); *: topk(k=30)", update(0)),
    ]:
        assert not ModelCodec(spec).encode(x, {}, DRAWS).tied


@pytest.mark.parametrize("spec", ["waterfill(ratio=0.2)", "*: powersgd(rank=2)"])
@pytest.mark.parametrize(
    "tied",
    [
        pytest.param([1, 1, 1], id="all tied"),
        pytest.param([1, 1, 0], id="some tied"),
        [0, 1, 1],
    ],
)
def test_updates_with_and_without_ties_are_summed(spec: str, tied: list[int]) -> None:
    """Some clients may have untied the tensors."""
    layout = layout_of(update(0))
    sums = UpdateSum(layout)
    expected = {name: torch.zeros(60, 20, dtype=torch.float64) for name in layout}
    for i, is_tied in enumerate(tied):
        data = encoded(update(i, tied=bool(is_tied)), spec)
        sums.add_update(str(i), parse_update(sums, data), weight=i + 1.0)
        for name, x in ModelCodec.decode(data, layout).items():
            expected[name] += (i + 1.0) * x
    found, _ = sums.finalize()
    for name, total in expected.items():
        torch.testing.assert_close(found[name], total, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize(
    ("numbers", "reason"),
    [
        ((3, 4, 1, 2, 2), "be tied to"),
        ((3, 4, 1, 0, 0), "be tied to"),
        ((3, 4, 2, 1, 0, 2, 1), "be tied to"),
        ((3, 4, 2, 2, 0, 1, 0), "be tied to"),
        ((3, 4, 1, 3, 0), "at most 2"),
        ((3, 4, 3), "at most 2"),
        ((3, 4, 1, 2, 1), "different shape or dtype"),
    ],
)
def test_forged_tie_tables_are_rejected(numbers: tuple[int, ...], reason: str) -> None:
    x = {"a": torch.ones(3), "b": torch.ones(3), "c": torch.ones(4)}
    data = seal(b"".join(map(write_varint, numbers)))
    with pytest.raises(WireError, match=reason):
        ModelCodec.decode(data, layout_of(x))
