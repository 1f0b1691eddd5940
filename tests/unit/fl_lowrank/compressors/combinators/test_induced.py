"""Tests that `Induced` is unbiased for any biased part, with the declared variance."""

from dataclasses import replace

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import Induced, NoGuarantee, TopK
from fl_lowrank.compressors import decoders
from fl_lowrank.errors import SettingError
from fl_lowrank.types import Coding, Field, Payload
from tests.support.compressing import encode, error, moments, send, signs


def test_induced_has_no_guarantee_if_the_biased_part_has_none() -> None:
    c = fll.parse("induced(biased=svd(rank=1) >> natural(), unbiased=randk(k=3))")
    assert isinstance(c.guarantee((9, 9)), NoGuarantee)


def test_induced_attains_its_variance_bound() -> None:
    """The variance of randk is the same for any residual.

    200 draws at 5 sigma; the false-alarm rate is 6e-7.
    """
    x = signs(400)
    text = "induced(biased=topk(k=100), unbiased=randk(k=100))"
    mean, sigma = moments(text, x, 200)
    assert mean == pytest.approx(3 * 0.75, abs=5 * sigma)
    assert 0.0 <= sigma < 0.05


def test_induced_is_unbiased() -> None:
    """400 draws of 50 entries at 5 sigma; the false-alarm rate is 3e-5."""
    x = fll.rng.stream(60).normal(50).double()
    text = "induced(biased=topk(k=5) >> natural(), unbiased=randk(k=10))"
    draws = torch.stack([send(text, x, i) for i in range(400)])
    off = (draws.mean(0) - x).abs() / (draws.std(0) / 20 + 1e-12)
    assert float(off.max()) < 5
    assert float(draws.std(0).min()) > 0


def test_residual_is_computed_from_the_decoded_first_part() -> None:
    """The residual must include the rounding error of `Natural`, up to a third."""
    x = fll.rng.stream(61).normal(64)
    c = fll.parse("induced(biased=topk(k=8) >> natural(), unbiased=identity())")
    payload = encode(c, x)
    first, second = (payload.fields[name].value for name in ("first", "second"))
    assert isinstance(first, Payload)
    assert isinstance(second, Payload)
    y = decoders.decode(first)
    assert error(x, y) > 0.1
    assert torch.equal(decoders.decode(second), x - y)
    assert error(x, send(c, x)) < 1e-12


def test_both_compressors_keep_their_state() -> None:
    c = fll.parse("induced(biased=powersgd(rank=1), unbiased=randk(k=3))")
    state = c.init((9, 8))
    assert list(state) == ["first.right"]
    _, after = c.encode(fll.rng.stream(62).normal(9, 8), state, fll.rng.stream(0))
    assert list(after) == ["first.right"]
    assert after["first.right"].any()


def test_accumulate_matches_decode_for_a_part_with_a_forged_dtype() -> None:
    x = fll.rng.stream(63).normal(6, 7)
    payload = encode(Induced(fll.Svd(rank=1), fll.RandK(k=3)), x)
    part = replace(payload.fields["first"].value, dtype=torch.int64)
    fields = {**payload.fields, "first": Field(Coding.NESTED, part)}
    forged = fll.unpack(fll.pack(replace(payload, fields=fields)))
    total = torch.zeros(6, 7)
    fll.accumulate([forged], [1.0], total)
    assert torch.equal(total, fll.decode(forged))


def test_biased_residual_compressor_and_nesting_are_rejected() -> None:
    c = Induced(TopK(k=1), TopK(k=2))
    with pytest.raises(SettingError, match="expected an unbiased compressor for the"):
        encode(c, torch.ones(9))
    for text in (
        "induced(biased=induced(biased=topk(k=1), unbiased=randk(k=1)), "
        "unbiased=randk(k=1))",
        "induced(biased=topk(k=1), unbiased=randk(k=9) >> induced(biased=topk(k=1), "
        "unbiased=randk(k=1)))",
    ):
        with pytest.raises(SettingError, match="contain no other induced"):
            fll.parse(text)
