"""Tests that summing compressed updates equals summing their decoded values."""

import random
from dataclasses import replace

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.compressors.sketch import payload as sketch_parts
from fl_lowrank.errors import CompressionError, SketchError, WireError
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.compressed_sum import ParsedUpdate, UpdateSum
from fl_lowrank.model.group_table import write_group_table
from fl_lowrank.model.reading import read_payloads, split_update
from fl_lowrank.numerics.partial_sums import LowRankPlusSparse
from fl_lowrank.rng import Rng, stream
from fl_lowrank.wire.framing import open_sealed, seal
from fl_lowrank.wire.payloads import pack_body
from tests.support.update_sums import parse_update

SHAPES = {"a": (40, 30), "a.bias": (40,), "b": (9, 5, 3, 3), "c": (), "d": (0, 3)}
SPECS = [
    "topk(fraction=0.1) >> natural()",
    "powersgd(rank=2)",
    "shrunk(inner=randk(fraction=0.2))",
    "*.bias: f16(); *: shrunk(inner=lowrank_unbiased(rank=2))",
    "a*: topk(fraction=0.2); b: eden(bits=2); *: identity()",
    "flat(inner=topk(fraction=0.05))",
    "*: sketch(fraction=0.05, capacity=0.4)",
    'budget(bytes=900, method="topk")',
    "c: identity(); *: dither(step=0.5)",
    "waterfill(ratio=0.2)",
]


def update(seed: int) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {
        name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()
    }


LAYOUT = layout_of(update(0))


def messages(specs: list[str]) -> dict[str, bytes]:
    return {
        f"{i}": ModelCodec(spec).encode(update(i), {}, stream(3, i))[0]
        for i, spec in enumerate(specs)
    }


def decoded(data: bytes) -> dict[str, Tensor]:
    parts = ModelCodec.decode(data, LAYOUT)
    return {name: x.to(torch.float64) for name, x in parts.items()}


def summed(sent: dict[str, bytes], *, exact: bool = False) -> dict[str, Tensor]:
    sums = UpdateSum(LAYOUT, exact=exact)
    for sender, data in sent.items():
        sums.add_update(sender, parse_update(sums, data))
    total, failed = sums.finalize()
    assert not failed
    return total


@pytest.mark.parametrize("spec", [*SPECS, "all"])
def test_sum_of_messages(spec: str) -> None:
    sent = messages(2 * SPECS if spec == "all" else 5 * [spec])
    expected = [decoded(data) for data in sent.values()]
    exact, total = summed(sent, exact=True), summed(sent)
    assert list(total) == list(LAYOUT)
    for name in LAYOUT:
        parts = torch.stack([w[name] for w in expected])
        assert exact[name].dtype == torch.float64
        # Both add float32 values in float64, and differ only in their order.
        torch.testing.assert_close(exact[name], parts.sum(0), rtol=1e-13, atol=1e-13)
        torch.testing.assert_close(total[name], parts.sum(0), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("spec", [x for x in SPECS if "sketch" not in x])
def test_scaled_tensors_are_summed_as_they_decode(spec: str) -> None:
    (data,) = messages([spec]).values()
    scales = {"a": 0.5, "b": 0.0, "c": 0.25}
    sums = UpdateSum(LAYOUT)
    (parsed,) = sums.parse_updates([replace(split_update(data, LAYOUT), scales=scales)])
    sums.add_update("client", parsed)
    expected = {name: scales.get(name, 1.0) * x for name, x in decoded(data).items()}
    torch.testing.assert_close(dict(sums.finalize()[0]), expected, rtol=1e-5, atol=1e-5)


def test_scaled_factors_and_values_stay_compressed() -> None:
    x = update(0)
    x["a"] += 9.0 * torch.outer(x["a"][:, 0], x["a"][0])
    data, _ = ModelCodec("waterfill(ratio=0.1)").encode(x, {}, stream(3))
    scaled = replace(split_update(data, LAYOUT), scales={"a": 0.5})
    (parsed,) = UpdateSum(LAYOUT).parse_updates([scaled])
    addend = next(x for names, x in parsed.parts if "a" in names)
    assert isinstance(addend, LowRankPlusSparse)
    assert addend.matrices


def test_one_message_is_added_bit_for_bit() -> None:
    for spec, data in zip(SPECS, messages(SPECS).values(), strict=True):
        total = summed({"0": data}, exact=True)
        for name, x in decoded(data).items():
            assert torch.equal(total[name], x), spec


@pytest.mark.parametrize("spec", SPECS)
def test_norm_equals_the_norm_of_the_decoded_update(spec: str) -> None:
    (data,) = messages([spec]).values()
    sums = UpdateSum(LAYOUT)
    found = parse_update(sums, data).norm
    expected = torch.cat([x.reshape(-1) for x in decoded(data).values()]).norm()
    if "sketch" in spec:  # the sketched part has no norm until it is decoded
        assert found < expected
    else:
        assert found == pytest.approx(float(expected), rel=1e-5)


def test_a_corrupted_update_is_rejected_or_summed_as_it_decodes() -> None:
    """Bits are flipped under a valid checksum: in tables, values and index sets."""
    sent, rng, num_rejected = list(messages(SPECS).values()), random.Random(5), 0
    for i in range(200):
        body = bytearray(open_sealed(sent[i % len(sent)]).take())
        body[i % len(body)] ^= 1 << rng.randrange(8)
        data, sums = seal(bytes(body)), UpdateSum(LAYOUT, exact=True)
        try:
            sums.add_update("", parse_update(sums, data))
        except CompressionError:
            num_rejected += 1
            continue
        total, failed = sums.finalize()
        for name, x in ({} if failed else decoded(data)).items():
            assert torch.equal(total[name], x)
    assert 0 < num_rejected < 200


def test_truncated_update_adds_nothing() -> None:
    """The valid tensors at its start must not remain in the sum."""
    good, bad = messages(["topk(k=7)", "topk(k=7)"]).values()
    sums = UpdateSum(LAYOUT)
    sums.add_update("good", parse_update(sums, good))
    for end in (1, 8, len(bad) // 2, len(bad) - 1):
        with pytest.raises(WireError):
            parse_update(sums, bad[:end])
    total, failed = sums.finalize()
    assert not failed
    for name, x in decoded(good).items():
        assert torch.equal(total[name], x)


def test_buffered_updates_use_bounded_memory() -> None:
    """Updates must not stay buffered until `finalize`."""
    x = {"w": torch.randn(1000, 1000, generator=torch.Generator().manual_seed(0))}
    data, _ = ModelCodec("topk(fraction=0.01)").encode(x, {}, Rng(0))
    sums = UpdateSum(layout_of(x))
    buffered_bytes = []
    for i in range(40):
        sums.add_update(str(i), parse_update(sums, data))
        parts = [part for _, m, _ in sums._buffer for _, part in m.parts]
        buffered_bytes.append(sum(part.num_bytes for part in parts))
    assert max(buffered_bytes) == 8 * 12 * 10_000 <= 2**20
    total, _ = sums.finalize()
    kept = 40.0 * ModelCodec.decode(data, layout_of(x))["w"].double()
    torch.testing.assert_close(total["w"], kept, rtol=1e-13, atol=0)


def test_sketches_are_decoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    peel = sketch_parts.peel
    monkeypatch.setattr(sketch_parts, "peel", lambda *a: calls.append(1) or peel(*a))
    sent = messages(6 * ["a: sketch(fraction=0.01, capacity=0.1); *: f16()"])
    calls.clear()
    total = summed(sent)
    assert len(calls) == 1
    expected = torch.stack([decoded(data)["a"] for data in sent.values()]).sum(0)
    torch.testing.assert_close(total["a"], expected, rtol=1e-12, atol=0)


def test_sketches_are_decoded_one_by_one_if_their_sum_is_overfull() -> None:
    sent = messages(8 * ["a: sketch(fraction=0.05, capacity=0.07); *: f16()"])
    payloads = UpdateSum(LAYOUT)
    parts = [parse_update(payloads, data).parts[0][1] for data in sent.values()]
    with pytest.raises(SketchError):
        type(parts[0]).merged([(part, 1.0) for part in parts])
    total = summed(sent)
    expected = torch.stack([decoded(data)["a"] for data in sent.values()]).sum(0)
    torch.testing.assert_close(total["a"], expected, rtol=1e-12, atol=0)


def test_undecodable_sketch_is_reported_and_skipped() -> None:
    """A sum of sketches is a well-formed message, but may be too full to decode."""
    spec = "a: sketch(fraction=0.05, capacity=0.07)"
    x = {"a": torch.randn(40, 30, generator=torch.Generator().manual_seed(5))}
    sums = UpdateSum(layout_of(x))
    good, _ = ModelCodec(spec).encode(x, {}, Rng(0))
    sums.add_update("good", parse_update(sums, good))
    full = overfull(spec)
    sums.add_update("bad", parse_update(sums, full))
    total, failed = sums.finalize()
    assert list(failed) == ["bad"]
    assert "tensor 'a': sketch: " in str(failed["bad"])
    assert torch.equal(total["a"], ModelCodec.decode(good, layout_of(x))["a"].double())


def overfull(spec: str) -> bytes:
    """Return a message whose cells hold the sum of eight sketches."""
    payloads = []
    for seed in range(8):
        generator = torch.Generator().manual_seed(seed)
        x = {"a": torch.randn(40, 30, generator=generator)}
        data, _ = ModelCodec(spec).encode(x, {}, Rng(0))
        ((_, payload),) = read_payloads(data, layout_of(x))
        payloads.append(payload)
    groups = ModelCodec(spec).groups(layout_of(x))
    return seal(write_group_table(groups, ["a"]) + pack_body(fll.add(payloads)))


def test_updates_are_weighted_and_may_omit_tensors() -> None:
    part = {name: x for name, x in update(1).items() if name != "b"}
    data = {
        "all": ModelCodec("topk(fraction=0.3)").encode(update(0), {}, Rng(0))[0],
        "some": ModelCodec("powersgd(rank=2)").encode(part, {}, Rng(0))[0],
    }
    layouts = {"all": LAYOUT, "some": layout_of(part)}
    sums = UpdateSum(LAYOUT)
    parsed = sums.parse_updates(
        split_update(data[sender], layouts[sender]) for sender in data
    )
    for sender, weight, message in zip(data, (1.0, 0.25), parsed, strict=True):
        assert isinstance(message, ParsedUpdate)
        sums.add_update(sender, message, weight)
    total, _ = sums.finalize()
    for name, found in total.items():
        expected = decoded(data["all"])[name]
        if name in part:
            expected = (
                expected + 0.25 * ModelCodec.decode(data["some"], layouts["some"])[name]
            )
        torch.testing.assert_close(found, expected, rtol=1e-6, atol=1e-6)
