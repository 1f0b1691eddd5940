"""Tests for the error-feedback methods: state updates and convergence."""

import random
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.errors import SettingError
from fl_lowrank.feedback import (
    EF,
    EF21,
    EF21SGDM,
    ByName,
    Dasha,
    Diana,
    EFDiana,
    Feedback,
    Plain,
    check_pair,
    named,
)
from fl_lowrank.types import (
    Contractive,
    Exact,
    Guarantee,
    NoGuarantee,
    Unbiased,
    weakest,
)

#: One instance of each method, with rates that are exact in binary.
METHODS = (
    *(Plain(), EF(), EF21(), EF21SGDM(0.25)),
    *(Diana(0.125), EFDiana(0.125), Dasha(0.25)),
)
SHAPES = {"weight": (6, 5), "bias": (7,), "scalar": (), "empty": (0, 2)}


def update(seed: int, dtype: torch.dtype = torch.float64) -> dict[str, Tensor]:
    return {
        name: fll.rng.stream(seed, name).normal(*shape).to(dtype)
        for name, shape in SHAPES.items()
    }


def compressed(x: dict[str, Tensor], step: int) -> dict[str, Tensor]:
    """Return ``x`` after aggressive compression and decoding."""
    codec = fll.ModelCodec("*: topk(fraction=0.2) >> natural()")
    data, _ = codec.encode(x, {}, fll.rng.stream(step))
    return codec.decode(data, fll.model.layout_of(x))


def close(a: dict[str, Tensor], b: dict[str, Tensor]) -> bool:
    return a.keys() == b.keys() and all(
        torch.allclose(a[k], b[k], rtol=1e-12, atol=1e-12) for k in a
    )


def plus(a: dict[str, Tensor], b: dict[str, Tensor]) -> dict[str, Tensor]:
    return {k: v + b[k] for k, v in a.items()}


@pytest.mark.parametrize("feedback", METHODS, ids=str)
def test_methods_do_not_modify_their_arguments(feedback: Feedback) -> None:
    u, v = update(1), update(2)
    state, _ = feedback.prepare(feedback.init(u), u)
    for applied in (True, False):
        before = [
            {k: t.clone() for k, t in tensors.items()} for tensors in (state, u, v)
        ]
        pending, to_send = feedback.prepare(state, u) if state else ({}, {})
        settled = feedback.settle(pending, v, applied=applied)
        shared = feedback.share(v)
        for result in (pending, to_send, settled, shared):
            result["new"] = torch.zeros(1)  # the caller may modify the result
        for tensors, copy in zip((state, u, v), before, strict=True):
            assert list(tensors) == list(copy)
            assert all(torch.equal(tensors[k], copy[k]) for k in copy)


@pytest.mark.parametrize("feedback", METHODS, ids=str)
def test_feedback_state_starts_at_zero_and_is_validated(feedback: Feedback) -> None:
    u = update(3, torch.float32)
    state = feedback.init(u)
    assert bool(state) == feedback.has_memory
    assert len(state) == len(feedback.slots) * len(u)
    assert feedback.fits(state, SHAPES)
    for key, m in state.items():
        name = key.rpartition("/")[2]
        assert (m.shape, m.dtype) == (u[name].shape, u[name].dtype)
        assert not bool(m.any())
    pending, to_send = feedback.prepare(state, u)
    assert close(to_send, u)  # the first update is sent unchanged
    lost = feedback.settle(pending, to_send, applied=False)
    assert bool(feedback.share(to_send)) == feedback.has_share
    assert bool(lost) == feedback.has_memory


def test_plain_has_no_state() -> None:
    u = update(4)
    state, to_send = Plain().prepare({}, u)
    assert state == {}
    assert close(to_send, u)
    assert Plain().settle(state, u, applied=True) == {}
    assert Plain().share(u) == {}


def test_rules_give_each_array_its_own_feedback() -> None:
    rules = named("weight: plain; b*: ef(decay=0.5); *: ef")
    assert isinstance(rules, ByName)
    assert named(str(rules)) == rules
    state = rules.init(update(1))
    assert state.keys() == SHAPES.keys() - {"weight"}
    assert rules.fits(state, SHAPES)
    for step, applied in enumerate((True, False, True)):
        u, sent = update(step), compressed(update(step + 9), step)
        after, to_send = rules.prepare(state, u)
        settled = rules.settle(after, sent, applied=applied)
        assert list(to_send) == list(u)
        for name in SHAPES:
            own, kept = rules.of(name), {k: x for k, x in state.items() if k == name}
            pending, alone = own.prepare(kept, {name: u[name]})
            assert torch.equal(to_send[name], alone[name])
            last = own.settle(pending, {name: sent[name]}, applied=applied)
            assert last.keys() == settled.keys() & {name}
            assert all(torch.equal(x, settled[k]) for k, x in last.items())
        state = settled


def test_ef_conserves_updates_when_messages_are_lost() -> None:
    """Sum of updates = applied + residual, over 50 steps with 40% message loss."""
    network = random.Random(5)
    feedback = EF()
    updates, applied = ({k: torch.zeros(s).double() for k, s in SHAPES.items()},) * 2
    state = feedback.init(updates)
    num_lost = 0
    for step in range(50):
        u = update(step)
        updates = plus(updates, u)
        state, to_send = feedback.prepare(state, u)
        assert close(to_send, state)
        sent = compressed(to_send, step)
        arrives = network.random() < 0.6
        num_lost += not arrives
        state = feedback.settle(state, sent, applied=arrives)
        if arrives:
            applied = plus(applied, sent)
        assert close(updates, plus(applied, state))
    assert 10 < num_lost < 30
    assert all(bool(m.any()) for m in state.values() if m.numel())


@pytest.mark.parametrize("feedback", [f for f in METHODS if f.has_share], ids=str)
def test_client_and_server_state_agree_when_messages_are_lost(
    feedback: Feedback,
) -> None:
    """The server's sum of shares equals the client's vector, bit for bit."""
    network = random.Random(6)
    zero = {k: torch.zeros(s).double() for k, s in SHAPES.items()}
    state, receiver = feedback.init(zero), dict(zero)
    for step in range(150):
        pending, to_send = feedback.prepare(state, update(step))
        assert feedback.fits(pending, SHAPES)
        assert all(torch.equal(pending[k], state[k]) for k in zero)
        sent = compressed(to_send, step)
        arrives = network.random() < 0.6
        state = feedback.settle(pending, sent, applied=arrives)
        if arrives:
            receiver = plus(receiver, feedback.share(sent))
        assert all(torch.equal(state[k], receiver[k]) for k in zero)
    assert all(bool(state[k].any()) for k in zero if zero[k].numel())


def test_ef21_sends_the_update_minus_its_state() -> None:
    u = update(9)
    state = {k: v + 1.0 for k, v in u.items()}
    assert close(EF21().prepare(state, u)[1], {k: u[k] - state[k] for k in u})


def test_ef21sgdm_follows_a_running_mean() -> None:
    """The mean starts at the first update, and advances even if a message is lost."""
    feedback, mean = EF21SGDM(momentum=0.25), update(0)
    state = feedback.init(mean)
    for step in range(20):
        u = update(step)
        mean = u if step == 0 else {k: 0.75 * mean[k] + 0.25 * u[k] for k in u}
        state, to_send = feedback.prepare(state, u)
        assert close(plus({k: state[k] for k in u}, to_send), mean)
        sent = compressed(to_send, step)
        state = feedback.settle(state, sent, applied=step % 3 > 0)


def test_ef21sgdm_with_momentum_1_is_ef21() -> None:
    one, other = EF21().init(update(0)), EF21SGDM(1.0).init(update(0))
    for step in range(10):
        one, a = EF21().prepare(one, update(step))
        other, b = EF21SGDM(1.0).prepare(other, update(step))
        assert close(a, b)
        sent = compressed(a, step)
        one = EF21().settle(one, sent, applied=True)
        other = EF21SGDM(1.0).settle(other, sent, applied=True)


def test_diana_moves_its_shift_by_rate_times_the_message() -> None:
    u, c = update(1), update(2)
    state = Diana(0.125).settle(u, c, applied=True)
    assert close(state, {k: u[k] + 0.125 * c[k] for k in u})


def test_efdiana_conserves_updates_and_its_messages_shrink() -> None:
    """Sum of updates = applied + residual, where the server applies shift + message."""
    feedback, same = EFDiana(rate=0.25), update(0)
    updates = applied = {k: torch.zeros_like(v) for k, v in same.items()}
    state, norms = feedback.init(same), []
    for step in range(60):
        u = {k: v + 0.1 * update(step)[k] for k, v in same.items()}
        updates, shift = plus(updates, u), {k: state[k] for k in u}
        state, to_send = feedback.prepare(state, u)
        norms.append(sum(float(x.square().sum()) for x in to_send.values()))
        sent, arrives = compressed(to_send, step), step % 5 != 3
        state = feedback.settle(state, sent, applied=arrives)
        if arrives:
            applied = plus(applied, plus(shift, sent))
        error = {k: state[f"error/{k}"] for k in u}
        assert close(updates, plus(applied, error))
    assert sum(norms[-10:]) < sum(norms[:10]) / 2


def test_dasha_without_compression_follows_the_update() -> None:
    """This also holds after a lost message, because the state is rolled back."""
    feedback = Dasha(rate=0.25)
    state = feedback.init(update(0))
    for step in range(12):
        state, to_send = feedback.prepare(state, update(step))
        state = feedback.settle(state, to_send, applied=step % 4 != 2)
        if step % 4 != 2:
            assert close({k: state[k] for k in SHAPES}, update(step))


def test_server_estimate_of_the_mean_update() -> None:
    """Two clients have weights 1 and 3. Only the second sends, and it has state."""
    total = {"w": torch.tensor([8.0]), "b": torch.tensor([4.0])}
    arrived = {"w": torch.tensor([6.0]), "b": torch.tensor([-3.0])}
    expected = {
        "plain": (2.0, -1.0),
        "ef": (2.0, -1.0),
        "ef21": (14.0 / 4 * 0.75, 1.0 / 4 * 0.75),
        "ef21sgdm": (14.0 / 4 * 0.75, 1.0 / 4 * 0.75),
        "diana": (8.0 / 4 + 6.0 / 3, 4.0 / 4 - 3.0 / 3),
        "efdiana": (8.0 / 4 + 6.0 / 3, 4.0 / 4 - 3.0 / 3),
        "dasha": (14.0 / 4 * 0.75, 1.0 / 4 * 0.75),
    }
    for feedback in METHODS:
        found = feedback.estimate(total, arrived, 3.0, 4.0)
        assert (float(found["w"]), float(found["b"])) == expected[feedback.name]
        first = feedback.estimate({}, arrived, 3.0, 3.0)  # no client has state yet
        assert (float(first["w"]), float(first["b"])) == (2.0, -1.0)


def test_ef21_converges_to_a_constant_update() -> None:
    u = update(7)
    state = EF21().init(u)
    for step in range(60):
        state, to_send = EF21().prepare(state, u)
        state = EF21().settle(state, compressed(to_send, step), applied=True)
    assert close(state, u)


def test_state_keeps_its_dtype() -> None:
    state = {"w": torch.ones(3, dtype=torch.float64)}
    sent = {"w": torch.ones(3, dtype=torch.float16) / 4}
    for feedback in (EF(), EF21()):
        settled = feedback.settle(state, sent, applied=True)
        assert settled["w"].dtype == torch.float64
    assert float(EF().settle(state, sent, applied=True)["w"][0]) == 0.75
    assert float(EF21().settle(state, sent, applied=True)["w"][0]) == 1.25


@pytest.mark.parametrize("feedback", METHODS, ids=str)
def test_spec_string_round_trips(feedback: Feedback) -> None:
    assert named(str(feedback)) == feedback


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ("ef22", r"unknown feedback 'ef22'; did you mean ef21\? available: dasha, di"),
        ("ef(rate=1)", r"ef has no setting 'rate'; its settings: precision"),
        ("plain(rate=1)", r"plain has no setting 'rate'; its settings: none"),
        ("ef(precision=int8)", "float16, bfloat16, float32, found 'int8'"),
        ("ef21(precision=bfloat16)", "ef21 has no setting 'precision'"),
        ("diana(precision=float16)", "diana has no setting 'precision'"),
        ("dasha(precision=float16)", "dasha has no setting 'precision'"),
        ("diana(rate=0)", r"expected rate in \(0, 1\], found 0.0"),
        ("diana(rate=1, rate=1)", "rate is given twice"),
        ("dasha(rate=1-1)", "found -1"),
        ("dasha(0,1)", "a comma between digits is ambiguous"),
        ("ef21sgdm(momentum=1.5)", r"expected momentum in \(0, 1\], found 1.5"),
        ("ef21" * 100, "unknown feedback 'ef21ef21"),
        ("ef >> ef", "expected the end, found >>"),
        ("", "expected a feedback, found the end"),
        ("a/*: ef21; *: ef", "found 'a/.*: ef21', which keeps state on the server"),
        ("a/*: plain", "no rule for the other arrays in 'a/.*: plain'; add '; .*: ef'"),
    ],
)
def test_invalid_feedback_specs_are_rejected(spec: str, reason: str) -> None:
    with pytest.raises(SettingError, match=reason):
        named(spec)


def test_default_rates_are_derived_from_the_variance() -> None:
    assert Diana().fitted(Unbiased(4.0)) == Diana(rate=0.25)
    assert Dasha().fitted(Unbiased(4.0)) == Dasha(rate=1 / 7)
    assert Diana(0.5).fitted(Unbiased(4.0)) == Diana(0.5)
    assert Diana().fitted(Exact()) == Diana(1.0)
    with pytest.raises(SettingError, match=r"write diana\(rate="):
        Diana().share(update(0))


CONTRACTIVE, LOW_VARIANCE, HIGH_VARIANCE = (
    Contractive(0.1),
    Unbiased(1.125),
    Unbiased(10.0),
)
UNKNOWN = NoGuarantee("nothing is known")


@pytest.mark.parametrize(
    ("feedback", "guarantee", "advice"),
    [
        (EF(), HIGH_VARIANCE, r"shrunk\(inner"),
        (EF21(), HIGH_VARIANCE, r"shrunk\(inner"),
        (EF21SGDM(), HIGH_VARIANCE, r"shrunk\(inner"),
        (Diana(), CONTRACTIVE, 'use randk, natural_stochastic, .* feedback="ef21"'),
        (Dasha(), UNKNOWN, "found: nothing is known"),
    ],
)
def test_incompatible_compressors_are_rejected(
    feedback: Feedback, guarantee: Guarantee, advice: str
) -> None:
    with pytest.raises(SettingError, match=advice):
        check_pair(feedback, guarantee, "this")


def test_compatible_compressors_are_accepted() -> None:
    for guarantee in (Exact(), CONTRACTIVE, LOW_VARIANCE, UNKNOWN):
        for feedback in (Plain(), EF(), EF21(), EF21SGDM()):
            check_pair(feedback, guarantee, "this")
    half_precision = Contractive(1.0 - 2.0**-22)
    for guarantee in (Exact(), half_precision, LOW_VARIANCE, HIGH_VARIANCE):
        check_pair(Diana(), guarantee, "this")
        check_pair(Dasha(), guarantee, "this")
    check_pair(Plain(), HIGH_VARIANCE, "this")


@pytest.mark.parametrize("feedback", [EF(), EF21(), EF21SGDM()])
@pytest.mark.parametrize(
    "spec",
    [
        "topk(fraction=0.1) >> randk(fraction=0.1)",
        "topk(fraction=0.1) >> qsgd(levels=1)",
        "svd(rank=4) >> randk(fraction=0.2)",
        "powersgd(rank=4) >> terngrad()",
        "randk(fraction=0.1) >> topk(fraction=0.5)",
        "topk(fraction=0.1) >> randk(fraction=0.1) >> natural()",
        "flat(inner=topk(fraction=0.1) >> randk(fraction=0.1))",
        "by_size(threshold=9, small=f16(), large=topk(k=9) >> randk(k=1))",
    ],
)
def test_chains_that_amplify_the_error_are_rejected(
    feedback: Feedback, spec: str
) -> None:
    found = fll.parse(spec).guarantee((60, 40))
    with pytest.raises(SettingError, match=r"can be larger .* shrunk\(inner"):
        check_pair(feedback, found, spec)


def test_error_feedback_accepts_contractive_chains() -> None:
    for spec in (
        "topk(fraction=0.1) >> shrunk(inner=randk(fraction=0.1))",
        "svd(rank=4) >> natural()",
        "powersgd(rank=4) >> f16()",
        "topk(fraction=0.1) >> eden(bits=1)",
    ):
        check_pair(EF(), fll.parse(spec).guarantee((60, 40)), spec)


def test_weakest_guarantee_expands_if_any_part_expands() -> None:
    expanding = NoGuarantee("the factor is too large", expands=True)
    for others in (
        [UNKNOWN, expanding],
        [expanding, UNKNOWN],
        [LOW_VARIANCE, expanding],
        [expanding, HIGH_VARIANCE],
    ):
        found = weakest(others)
        assert isinstance(found, NoGuarantee)
        assert found.expands
    mixed = weakest([Unbiased(1.5), CONTRACTIVE])
    assert isinstance(mixed, NoGuarantee)
    assert not mixed.expands


def test_residual_decays() -> None:
    """If nothing is sent, an update from n rounds ago has the weight decay**n."""
    feedback = named("ef(decay=0.5)")
    x = {"w": torch.ones(3)}
    state = feedback.init(x)
    for _ in range(4):
        state, to_send = feedback.prepare(state, x)
        state = feedback.settle(state, {"w": torch.zeros(3)}, applied=True)
    assert to_send["w"].tolist() == [1.875] * 3
    with pytest.raises(SettingError, match="decay in"):
        named("ef(decay=1.5)")


@dataclass(frozen=True)
class Forgetful(fll.feedback.Feedback):
    """A method in the style of release 0.5, whose ``settle`` handles both outcomes."""

    name = "forgetful"

    def prepare(self, state, update):
        return dict(update), dict(update)

    def settle(self, state, sent, *, applied):
        return {k: 0.0 * v if applied else v for k, v in state.items()}

    def refusal(self, guarantee):
        return None


def test_custom_method_may_override_settle() -> None:
    one = {"w": torch.ones(2)}
    for feedback in (Forgetful(), fll.feedback.ByName((("*", Forgetful()),))):
        assert feedback.settle(one, one, applied=True)["w"].tolist() == [0.0, 0.0]
        assert feedback.settle(one, one, applied=False)["w"].tolist() == [1.0, 1.0]
