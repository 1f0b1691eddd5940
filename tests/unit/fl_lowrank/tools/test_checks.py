"""Tests that each contract check detects a compressor that violates it."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch
from torch import Tensor

from fl_lowrank.compressors import (
    COMPRESSORS,
    F16,
    Identity,
    Natural,
    NaturalStochastic,
    PowerSgd,
    RandK,
    Sketch,
    TopK,
    decoders,
)
from fl_lowrank.errors import WireError
from fl_lowrank.numerics.partial_sums import Addend, Dense
from fl_lowrank.parsing.rules import parse
from fl_lowrank.rng import Rng
from fl_lowrank.tools import checks
from fl_lowrank.types import (
    Coding,
    Compressor,
    Contractive,
    Exact,
    Field,
    Guarantee,
    Kind,
    NoGuarantee,
    Payload,
    Shape,
    State,
    Unbiased,
)

Encoded = tuple[Payload, State]


class UsesGlobalRng(RandK):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return super().encode(x, state, Rng(int(torch.randint(1 << 30, ()))))


class IgnoresRng(NaturalStochastic):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return super().encode(x, state, Rng(1))


class OverwritesInput(TopK):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        payload = super().encode(x, state, rng)
        x.detach().mul_(0.5)
        return payload


class OverwritesState(PowerSgd):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        payload, after = super().encode(x, state, rng)
        for key, value in state.items():
            value.copy_(after[key])
        return payload, after


class DecodesByInstance(TopK):
    # The deliberate bug: decode must be a static method.
    def decode(self, payload: Payload) -> Tensor:  # type: ignore[override]
        return TopK.decode(payload) * (self.k or 1)


class Flattens(Identity):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return super().encode(x.reshape(-1), state, rng)


class GrowsState(TopK):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        payload, _ = super().encode(x, state, rng)
        return payload, state | {f"turn{len(state)}": torch.zeros(1)}


class AddsOne(Identity):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return super().encode(x + 1, state, rng)


class AcceptsNan(Identity):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return super().encode(x.nan_to_num(), state, rng)


class Overflows(Identity):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        field = Field(Coding.RAW, x.detach().reshape(-1) * 2 / 2)
        return Payload(
            decoders.KINDS[0], tuple(x.shape), x.dtype, {"values": field}
        ), {}


class WrongSpecString(TopK):
    def __str__(self) -> str:
        return "topk(k=1)"


class InvalidDelta(TopK):
    def guarantee(self, shape: Shape) -> Guarantee:
        return Contractive(1.5)


class GivesNoReason(TopK):
    def guarantee(self, shape: Shape) -> Guarantee:
        return NoGuarantee("no")


class FalselyExact(TopK):
    def guarantee(self, shape: Shape) -> Guarantee:
        return Exact()


class FalselyLossy(Identity):
    def guarantee(self, shape: Shape) -> Guarantee:
        return Contractive(0.5)


class Biased(NaturalStochastic):
    """Claims to be unbiased, but rounds deterministically."""

    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return Natural().encode(x, state, rng)


class BiasedByFivePercent(NaturalStochastic):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return super().encode(x * 1.05, state, rng)


class UnderstatesVariance(RandK):
    def guarantee(self, shape: Shape) -> Guarantee:
        return Unbiased(1.5)


class OverstatesDelta(TopK):
    def guarantee(self, shape: Shape) -> Guarantee:
        return Contractive(0.6)


class RandomOverstatesDelta(RandK):
    def guarantee(self, shape: Shape) -> Guarantee:
        return Contractive(0.9)


class IncreasesNorm(RandK):
    norm_nonincreasing: ClassVar[bool] = True


class DependsOnScale(TopK):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return super().encode(torch.where(x.abs() < 0.7, 0.0, x), state, rng)


class Bloated(TopK):
    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        return TopK(fraction=1.0).encode(x, state, rng)


BROKEN: list[tuple[Compressor, checks.Law, str]] = [
    (UsesGlobalRng(k=9), checks.check_same_rng_same_bytes, "generator is used"),
    (IgnoresRng(), checks.check_variance_is_not_zero_off_grid, "no draw differs"),
    (OverwritesInput(k=9), checks.check_input_untouched, "changes its input"),
    (OverwritesState(2), checks.check_input_untouched, "the state in place"),
    (DecodesByInstance(k=9), checks.check_decodes_from_bytes_alone, "staticmethod"),
    (Flattens(), checks.check_keeps_shape_and_dtype, "decodes to torch.float32"),
    (
        GrowsState(k=9),
        checks.check_state_is_flat_and_stable_in_shape,
        "state changes from",
    ),
    (AddsOne(), checks.check_zero_maps_to_zero, "zero does not decode"),
    (AcceptsNan(), checks.check_rejects_nan_and_inf, "accepts nan"),
    (Overflows(), checks.check_large_and_tiny_numbers, "cannot be decoded"),
    (WrongSpecString(k=9), checks.check_text_rebuilds_it, "is parsed as TopK"),
    (InvalidDelta(k=9), checks.check_guarantee_is_stated, "delta = 1.5"),
    (GivesNoReason(k=9), checks.check_guarantee_is_stated, "needs a reason"),
    (FalselyExact(k=9), checks.check_guarantee_is_stated, "claims to be exact"),
    (FalselyLossy(), checks.check_variance_is_not_zero_off_grid, "nothing is lost"),
    (Biased(), checks.check_unbiased_within_5_sigma, "bias"),
    (BiasedByFivePercent(), checks.check_unbiased_within_5_sigma, "bias"),
    (UnderstatesVariance(k=60), checks.check_second_moment_below_zeta, "zeta is 1.5"),
    (
        OverstatesDelta(k=60),
        checks.check_contraction_below_1_minus_delta,
        "1 - delta is 0.4",
    ),
    (
        RandomOverstatesDelta(k=60),
        checks.check_contraction_below_1_minus_delta,
        "1 - delta is 0.1",
    ),
    (IncreasesNorm(k=60), checks.check_norm_nonincreasing, "|C(x)| ="),
    (DependsOnScale(k=960), checks.check_scaling_equivariant, "is not 16.0 C(x)"),
    (Bloated(k=9), checks.check_bytes_below_stated_bound, "bytes"),
]


@pytest.mark.parametrize(
    ("compressor", "law", "message"), BROKEN, ids=lambda v: type(v).__name__
)
def test_broken_compressor_is_detected(
    compressor: Compressor, law: checks.Law, message: str
) -> None:
    """The failure message names the violation, the compressor and the shape."""
    (failure, *_) = checks.check_law(law, compressor, [(24, 40)], [torch.float32])
    assert message in failure
    assert str(compressor) in failure
    assert "(24, 40)" in failure


def test_every_law_has_a_broken_compressor() -> None:
    """The four exceptions are covered below, by patching a real compressor."""
    covered = {law for _, law, _ in BROKEN}
    rest = {law.__name__ for law in (*checks.LAWS, *checks.STATISTICAL_LAWS)} - {
        law.__name__ for law in covered
    }
    assert rest == {
        "check_accumulate_equals_sum_of_decodes",
        "check_add_equals_sum_of_decodes",
        "check_handles_scalar_empty_and_one",
        "check_state_that_no_longer_fits_restarts",
    }


def test_wrong_accumulation_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def twice(cls: type[Natural], payload: Payload) -> Addend:
        return Dense(2.0 * cls.decode(payload))

    monkeypatch.setattr(Natural, "addend", classmethod(twice))
    with pytest.raises(AssertionError, match="the sum is off by"):
        checks.check_accumulate_equals_sum_of_decodes(Natural(), (24, 40))


def test_wrong_sum_of_payloads_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    compressor = Sketch(fraction=0.1)
    checks.check_add_equals_sum_of_decodes(compressor, (24, 40))
    monkeypatch.setattr(Sketch, "add", staticmethod(lambda payloads: payloads[0]))
    with pytest.raises(AssertionError, match="the sum is off by"):
        checks.check_add_equals_sum_of_decodes(compressor, (24, 40))


def test_failure_on_tiny_tensors_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Identity, "decode", staticmethod(lambda p: torch.zeros(1)))
    with pytest.raises(AssertionError, match="decodes to"):
        checks.check_handles_scalar_empty_and_one(Identity())


def test_unvalidated_state_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    iterate = PowerSgd.factorise

    def trusts_state(
        self: PowerSgd, matrix: Tensor, rank: int, state: State, rng: Rng
    ) -> tuple[Tensor, Tensor, State]:
        left, right, after = iterate(self, matrix, rank, {}, rng)
        kept = state.get("right", after["right"])
        return left, right * float(kept.shape == after["right"].shape), after

    monkeypatch.setattr(PowerSgd, "factorise", trusts_state)
    with pytest.raises(AssertionError, match="longer tensors: does not start afresh"):
        checks.check_state_that_no_longer_fits_restarts(PowerSgd(2), (24, 40))


def test_state_shared_by_encoder_and_decoder_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leaked: list[Tensor] = []
    encode: Callable[..., Encoded] = Identity.encode

    def leaks_input(self: Identity, x: Tensor, state: State, rng: Rng) -> Encoded:
        leaked[:] = [x.detach()]
        return encode(self, x, state, rng)

    monkeypatch.setattr(Identity, "encode", leaks_input)
    monkeypatch.setattr(Identity, "decode", staticmethod(lambda p: leaked[0]))
    with pytest.raises(AssertionError, match="bytes decode to another tensor"):
        checks.check_decodes_from_bytes_alone(Identity(), (24, 40))


HALVES = Kind(900, "halves", ("values",), (Coding.NESTED,))


@dataclass(frozen=True)
class Halves(Compressor):
    """A third-party compressor with a custom payload kind."""

    name: ClassVar[str] = "halves"

    factor: float = 0.5

    def guarantee(self, shape: Shape) -> Guarantee:
        return Contractive(1.0 - (1.0 - self.factor + 2.0**-11) ** 2)

    def encode(self, x: Tensor, state: State, rng: Rng) -> Encoded:
        inner, _ = F16().encode(x * self.factor, {}, rng)
        fields = {"values": Field(Coding.NESTED, inner)}
        return Payload(HALVES, tuple(x.shape), x.dtype, fields), {}

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        return payload.tensor("values").reshape(payload.shape)


def test_a_custom_compressor_can_be_checked(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(decoders.DECODERS, HALVES, Halves)
    monkeypatch.setitem(decoders.KINDS, HALVES.code, HALVES)
    monkeypatch.setitem(COMPRESSORS, "halves", Halves)
    checks.check_all(Halves())
    count = len(checks.LAWS) + len(checks.STATISTICAL_LAWS)
    expected = f"halves() keeps its contract: all {count} checks passed\n"
    assert capsys.readouterr().out == expected
    with pytest.raises(AssertionError) as found:
        checks.check_all(
            OverstatesDelta(k=60),
            [(24, 40), (40, 24)],
            [torch.float32],
            except_laws=[checks.check_text_rebuilds_it],
        )
    lines = str(found.value).splitlines()
    assert lines[0] == "topk(k=60) breaks its contract:"
    assert len(lines) == 3
    assert all("check_contraction" in line for line in lines[1:])


@pytest.mark.parametrize("name", ["eden", "eden_contractive"])
def test_rotated_quantizers_are_held_to_their_rate(name: str) -> None:
    compressor = parse(f"{name}(bits=1)")
    assert checks.byte_bound(compressor, (8000,), torch.float32) < 1100


def test_kind_without_a_decoder_is_reported() -> None:
    with pytest.raises(WireError, match="unknown payload kind 900"):
        checks.check_zero_maps_to_zero(Halves(), (3,))


@pytest.mark.parametrize("error", [IndexError, AssertionError])
def test_an_exception_is_one_more_failure(error, monkeypatch) -> None:
    encode = F16.encode

    def encode_some(self, x, state, rng):
        if x.shape in ((3, 0), (5,)):
            raise error("no luck")
        return encode(self, x, state, rng)

    monkeypatch.setattr(F16, "encode", encode_some)
    with pytest.raises(AssertionError, match="breaks its contract") as raised:
        checks.check_all(F16(), [(2, 2), (5,)], [torch.float32])
    for shape in (3, 0), (5,):
        line = (
            f"torch.float32 tensor of shape {shape}: raises {error.__name__}: no luck"
        )
        assert line in str(raised.value)
