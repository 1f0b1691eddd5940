"""Which arrays get a decay factor, and what a delta with factors decodes to."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fl_lowrank import ModelCodec
from fl_lowrank.downlink.delta import (
    apply_delta,
    difference,
    encode_losslessly,
    join_delta,
    list_sizes,
)
from fl_lowrank.errors import WireError
from fl_lowrank.flower.conversions import layout_of_views
from fl_lowrank.model.decay import apply_decay, find_decays
from fl_lowrank.rng import Rng
from fl_lowrank.wire.manifest import DECAY_UNIT, Manifest

DECAY = 0.01


def draw(shape, seed=0, dtype=np.float32):
    return np.random.default_rng(seed).standard_normal(shape).astype(dtype)


def decay(w, rate=DECAY, noise=0.1):
    return (1.0 - rate) * w + noise * rate * draw(w.shape, 1, w.dtype)


def find(old, new, spec="waterfill(nmse=0.05)"):
    layout = layout_of_views(new)
    return find_decays(old, new, layout, layout, ModelCodec(spec))


def find_one(old, new, spec="waterfill(nmse=0.05)"):
    return find({"w": old}, {"w": new}, spec)[0].get("w", 0.0)


@given(
    st.sampled_from([(32, 32), (5000,), (1, 3000), (2000, 2), (64, 16, 3, 3)]),
    st.sampled_from([np.float32, np.float64]),
    st.floats(0.002, 0.9),
)
def test_the_decay_is_found(shape, dtype, rate):
    w = draw(shape, dtype=dtype)
    assert find_one(w, decay(w, rate)) == pytest.approx(rate, rel=0.05)


def test_a_few_large_gradients_do_not_move_the_estimate():
    w = draw((200, 200))
    new = decay(w, noise=0.0)
    new[:, ::7] += 5 * DECAY * draw(new[:, ::7].shape, 1)
    assert find_one(w, new) == pytest.approx(DECAY, rel=0.005)


def test_no_factor_arises_by_chance():
    old = {str(i): draw((32, 32), i) for i in range(300)}
    new = {n: w + 0.01 * draw(w.shape, 1000 + int(n)) for n, w in old.items()}
    assert find(old, new)[0] == {}


@pytest.mark.parametrize("rank", [5, 20])
def test_shrinking_in_a_few_directions_keeps_its_low_rank(rank):
    w, basis = draw((100, 1500)), np.linalg.qr(draw((100, rank), 1))[0]
    assert find_one(w, w - 0.5 * basis @ (basis.T @ w)) == 0.0


@pytest.mark.parametrize("factor", [1.01, 1.0, 0.0, -0.5, np.nan, np.inf])
def test_only_shrinking_is_decay(factor):
    w = draw((64, 64))
    assert find_one(w, factor * w) == 0.0


@pytest.mark.parametrize(
    ("shape", "where"),
    [((300, 300), np.s_[7]), ((300, 300), np.s_[:, 7]), ((90_000,), np.s_[7])],
)
def test_an_unchanged_line_outside_the_sample_forbids_a_factor(shape, where):
    w = draw(shape)
    new = decay(w)
    assert find_one(w, new)
    new[where] = w[where]
    assert find_one(w, new) == 0.0


def test_pruned_weights_and_a_chance_equality_do_not():
    w = draw((300, 300))
    w[:10] = 0.0
    new = np.where(w == 0.0, w, decay(w))
    new[50, 50] = w[50, 50]
    assert find_one(w, new) == pytest.approx(DECAY, rel=0.02)


@pytest.mark.parametrize(
    ("spec", "has_factor"),
    [
        ("waterfill(bytes=1000)", True),
        ("budget(bytes=1000)", True),
        ("w: waterfill(ratio=0.1); *: f16()", True),
        ("w: f16(); *: waterfill(ratio=0.1)", False),
        ("budget(bytes=1000, method=topk)", False),
        ("budget(bytes=100)", False),  # the factor would take too much of it
        ("topk(fraction=0.1)", False),
        ("powersgd(rank=2) >> ecsq(nmse=0.01)", False),
    ],
)
def test_only_waterfill_gets_factors(spec, has_factor):
    w = draw((64, 64))
    assert bool(find_one(w, decay(w), spec)) == has_factor


def encode_delta(old, new, spec):
    decays, codec = find(old, new, spec)
    layout = layout_of_views(new)
    old, new = ({n: torch.from_numpy(x) for n, x in m.items()} for m in (old, new))
    update, _ = codec.encode(difference(new, old, layout, decays), {}, Rng(0))
    return join_delta(decays, b"", update, layout), decays


@pytest.mark.parametrize("name", ["waterfill", "budget"])
def test_the_factors_count_toward_a_size(name):
    old = {str(i): draw((32, 32), i) for i in range(200)}
    new = {n: decay(w, DECAY * (1 + int(n) / 50)) for n, w in old.items()}
    data, decays = encode_delta(old, new, f"{name}(bytes=4000)")
    assert len(decays) == 200
    assert 3600 < len(data) <= 4000


def test_an_array_that_only_decays_costs_almost_nothing():
    old = {"w": draw((100, 100)), "idle": draw((100, 100), 2)}
    new = {"w": decay(old["w"], noise=1.0), "idle": decay(old["idle"], noise=0.0)}
    alone, _ = encode_delta({"w": old["w"]}, {"w": new["w"]}, "waterfill(nmse=0.05)")
    both, _ = encode_delta(old, new, "waterfill(nmse=0.05)")
    assert len(both) < 1.1 * len(alone)  # a step of its own would double the size


@pytest.mark.parametrize("flushes", [False, True])
def test_subnormal_numbers_decay_alike_on_every_machine(flushes):
    units = np.arange(1, 100_001, dtype=np.int32)
    reference = {"w": torch.from_numpy(units.view(np.float32))}
    layout = layout_of_views({"w": units.view(np.float32)})
    data = join_delta({"w": 0.25}, b"", encode_losslessly({}, layout), layout)
    torch.set_flush_denormal(flushes)
    try:
        found = apply_delta(reference, data, layout)["w"].numpy()
    finally:
        torch.set_flush_denormal(False)
    np.testing.assert_array_equal(found.view(np.int32), np.rint(0.75 * units))


@given(st.integers(1, 2**24 - 1))
def test_a_factor_survives_the_wire_and_is_exact_in_float32(units):
    (rate,) = Manifest.unpack(Manifest(decays=(units * DECAY_UNIT,)).pack()).decays
    assert float(apply_decay(np.ones(1, np.float32), rate)[0]) == 1 - units / 2**24


@pytest.mark.parametrize("decays", [(1.0,), (-0.5,), (1e9,), (0.5, 0.5)])
def test_a_delta_with_invalid_factors_is_rejected(decays):
    reference = {"w": torch.ones(10)}
    layout = layout_of_views({"w": np.ones(10, np.float32)})
    data = b"FM" + Manifest(decays=decays).pack_framed() + encode_losslessly({}, layout)
    with pytest.raises(WireError, match="decay"):
        apply_delta(reference, data, layout)


def test_a_damaged_factor_is_noticed():
    old = {"w": draw((64, 64))}
    data, _ = encode_delta(old, {"w": decay(old["w"])}, "waterfill(nmse=0.05)")
    layout = layout_of_views(old)
    assert [names for names, _ in list_sizes(data, layout)] == [("w",)]
    for i in range(data.index(b"FL")):
        damaged = data[:i] + bytes([data[i] ^ 1]) + data[i + 1 :]
        with pytest.raises(WireError):
            apply_delta({"w": torch.from_numpy(old["w"])}, damaged, layout)
