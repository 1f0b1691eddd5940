"""Tests that untrusted spec strings cannot hang a client, exhaust RAM or crash it."""

import random
import re
from collections.abc import Iterator
from dataclasses import replace

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import feedback
from fl_lowrank.compressors import COMPRESSORS
from fl_lowrank.errors import SettingError, SpecError, WireError
from fl_lowrank.parsing.rules import MAX_RULES
from fl_lowrank.parsing.syntax import MAX_DEPTH
from fl_lowrank.wire.framing import checksum
from fl_lowrank.wire.requests import Request
from tests.support.forged_messages import SENDERS
from tests.support.work import count_lines


@pytest.mark.parametrize(
    "spec",
    [
        "md_greedy(k=1, steps=1001)",
        "md_weighted_greedy(k=1, refresh=1048577)",
        "md_stochastic(k=1, steps=" + "9" * 30 + ")",
    ],
)
def test_number_of_gradient_steps_is_bounded(spec: str) -> None:
    with pytest.raises(SettingError, match="steps of 2 to 1000"):
        fll.parse(spec)


def test_spherical_search_effort_is_bounded() -> None:
    """A search that is fast for a small tensor may take a day for a large one."""
    for name in ("spherical", "spherical_unbiased"):
        compressor = fll.parse(f"{name}(alpha=0.19, block=16)")
        compressor.guarantee((1000,))
        with pytest.raises(SettingError, match="choose a smaller block"):
            compressor.guarantee((1000, 10000))
        with pytest.raises(SettingError, match="choose a smaller block"):
            compressor.encode(torch.zeros(10**7), {}, fll.rng.stream(0))
    fll.parse("spherical(alpha=0.5, block=8)").guarantee((10**9,))


CHAINED = [
    *("powersgd(rank=1)", "svd(rank=1)", "tucker(rank=1)", "tensor_train(rank=2)"),
    *("topk(fraction=0.9)", "randk(fraction=0.9)", "lowrank_unbiased(ratio=0.9)"),
]
NESTED = [
    *("shrunk(inner={})", "rotated(inner={})", "flat(inner={})"),
    "by_size(threshold=1, small=f16(), large={})",
]


def deepest_specs() -> Iterator[str]:
    for spec in CHAINED:
        yield " >> ".join([spec] * (MAX_DEPTH + 1))
    for spec in NESTED:
        for inner in ("identity()", "randk(k=1)", "powersgd(rank=2)"):
            nested = inner
            for _ in range(MAX_DEPTH):
                nested = spec.format(nested)
            yield nested


@pytest.mark.parametrize("spec", list(deepest_specs()))
def test_deepest_specs_run_quickly(spec: str) -> None:
    """The work must not grow exponentially with depth."""
    x = fll.rng.stream(0).normal(64, 48)
    with count_lines() as work:
        try:
            compressor = fll.parse(spec)
            compressor.guarantee(x.shape)
            state = compressor.init(x.shape)
            payload, _ = compressor.encode(x, state, fll.rng.stream(1))
            assert fll.decode(fll.unpack(fll.pack(payload))).shape == x.shape
        except SettingError:
            assert "shrunk" in spec
    assert work.lines < 1_000_000


def test_the_number_of_rules_is_bounded() -> None:
    assert len(fll.parse_rules("; ".join(["a: f16()"] * MAX_RULES))) == MAX_RULES
    with pytest.raises(SpecError, match=f"expected at most {MAX_RULES}, found"):
        fll.parse_rules("; ".join(["a: f16()"] * (MAX_RULES + 1)))


@pytest.mark.parametrize("setting", ["exact", "personal"])
@pytest.mark.parametrize("patterns", [("a",) * 300, ("a" * 100,) * 100])
def test_the_setting_with_too_many_patterns_is_named(setting, patterns) -> None:
    settings = {"exact": ("b",), "personal": ("c",), setting: patterns}
    with pytest.raises(SettingError, match=f"shorten {setting}= .* wildcard"):
        Request(1, bytes(16), 1, (1, 1), 0, 0, 1.0, 1.0, **settings).pack()


def test_the_number_of_exact_patterns_is_bounded() -> None:
    request = Request(1, bytes(16), 1, (1, 1), 0, 0, 1.0, 1.0, exact=("*a",) * 256)
    data = request.pack()
    assert Request.unpack(data) == request
    with pytest.raises(SettingError, match="at most 256 patterns"):
        replace(request, exact=("*a",) * 257).pack()
    body = data[:-4] + b"\0*a"
    with pytest.raises(WireError, match="number of strings"):
        Request.unpack(body + checksum(body))


def test_feedback_settings_are_range_checked() -> None:
    num_accepted = 0
    for name in feedback.FEEDBACKS:
        for key in ("momentum", "rate"):
            for number in ("0", "-1", "5e-324", "0.5", "1", "1.1", "1e999", "9" * 150):
                try:
                    found = feedback.named(f"{name}({key}={number})")
                except SettingError:
                    continue
                num_accepted += 1
                assert 0.0 < getattr(found, key) <= 1.0
    assert num_accepted == 12  # three valid values for each of four methods
    with pytest.raises(SettingError, match="at most 4096 characters"):
        feedback.named("diana(rate=0." + "0" * 4096 + "1)")


TOKENS = [
    *COMPRESSORS,
    *("exact", "then", "eval", "__import__", "self", "true", "false", "none"),
    *("fraction", "k", "rank", "inner", "small", "large", "threshold", "nu", "omega"),
    *("oversampling", "num_iterations", "outer"),
    *("capacity", "bits", "seed"),
    *("alpha", "block"),
    *("(", ")", "=", ",", ">>", ":", ";", "*", '"', '"x"', " ", "\n", "\0", "é", "٣"),
    *("0", "1", "-1", "0.5", "1e999", "-1e999", "nan", "1" + "0" * 30, "1e-400", "1."),
]
NUMBERS = [*"01257", "-1", "1e999", "3e-400", "9" * 40]


def test_random_specs_parse_or_raise_a_spec_error() -> None:
    """Spec strings come from the network, so they must raise no other exception."""
    rng = random.Random(9)
    seeds = [spec for spec, _, _ in SENDERS]
    num_parsed = 0
    for i in range(2_000):
        if i % 3 == 0:
            spec = "".join(rng.choices(TOKENS, k=rng.randrange(1, 14)))
        elif i % 3 == 1:
            spec = re.sub(r"\d+", lambda _: rng.choice(NUMBERS), rng.choice(seeds))
        else:
            spec = rng.choice(seeds)
            for _ in range(rng.randrange(1, 3)):
                at = rng.randrange(len(spec) + 1)
                end = at + rng.choice([0, 0, 1, 4])
                spec = spec[:at] + rng.choice(TOKENS) + spec[end:]
        for reader in (fll.parse, fll.parse_rules):
            try:
                result = reader(spec)
            except SpecError, SettingError:
                continue
            num_parsed += 1
            for compressor in (
                [result] if isinstance(result, fll.Compressor) else result
            ):
                if isinstance(compressor, fll.Compressor):
                    assert fll.parse(str(compressor)) == compressor
    assert num_parsed > 170
