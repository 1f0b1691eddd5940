"""`fit_size`, its search, and spec strings with a ``?``."""

import numpy as np
import pytest
import torch

from fl_lowrank import ModelCodec, rng
from fl_lowrank.errors import InputError, SettingError, SpecError
from fl_lowrank.parsing.templates import parse_template
from fl_lowrank.tools.fitting import fit_size
from fl_lowrank.tools.fitting.search import Search

UPDATE = {"w": torch.randn(60, 80, generator=torch.Generator().manual_seed(0))}


def measure(spec):
    return len(ModelCodec(spec).encode(UPDATE, {}, rng.stream(0))[0])


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("TopK(k = ?) -> natural", "topk(k=3) >> natural()"),
        ("rotated(inner=svd(rank=?))", "rotated(inner=svd(rank=3))"),
        ("fc?.w: f16(); *: svd(rank=?)", "fc?.w: f16(); *: svd(rank=3)"),
        ("a, b: svd(rank=?); *: f16", "a: svd(rank=3); b: svd(rank=3); *: f16()"),
    ],
)
def test_a_template_takes_a_value(text, filled):
    assert str(parse_template(text).fill(3)) == filled


def test_auto_is_a_template_and_a_wildcard_is_none():
    assert str(parse_template("a: f16(); *: auto")) == "a: f16(); *: waterfill(bytes=?)"
    assert parse_template("fc?.w: f16(); *: sign()") is None


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("topk(fraction=?) >> ecsq(nmse=?)", "expected one ., found 2"),
        ("rotated(inner=?)", "for a number"),
        ("topk(fraction=linear(?, 0.1, rounds=3))", "in a schedule"),
        ("topk(fraction=0.1)", "with one ."),
    ],
)
def test_a_spec_string_needs_one_open_number(text, reason):
    with pytest.raises(SpecError, match=reason):
        fit_size(text, [[UPDATE]], 1000)


@pytest.mark.parametrize(
    "spec", ["topk(fraction=?)", "topk(k=?)", "sparse_dithering(nu=?)", "ecsq(step=?)"]
)
def test_the_fitted_spec_string_sends_the_size(spec):
    fit = fit_size(spec, [[UPDATE]], 1500, overhead=200)
    assert measure(fit.spec) + 200 == pytest.approx(1500, rel=0.01)
    assert measure(fit.spec) + 200 == pytest.approx(fit.num_bytes, rel=0.01)


def test_an_integer_takes_the_nearest_value():
    sizes = {rank: measure(f"svd(rank={rank})") for rank in (2, 3)}
    for share, rank in (0.4, 2), (0.6, 3):
        target = sizes[2] + share * (sizes[3] - sizes[2])
        assert fit_size("svd(rank=?)", [[UPDATE]], target, overhead=0).value == rank


def test_the_residual_counts_in_the_size():
    """Entries below a fixed threshold add up, so feedback needs a higher one."""
    plain, with_residual = (
        fit_size("threshold(value=?)", [[UPDATE]], 900, feedback=x, num_rounds=6).value
        for x in ("plain", "ef")
    )
    assert with_residual > 2 * plain


def test_an_observed_run_corrects_the_prediction():
    observed = [(100, 2 * measure("topk(k=100)"))]
    fit = fit_size("topk(k=?)", [[UPDATE]], 2000, overhead=0, observed=observed)
    assert measure(fit.spec) == pytest.approx(1000, rel=0.01)


def test_two_observed_runs_enclose_the_value():
    observed = [[100, 1000], (400, 1100)]  # the first as read from JSON
    fit = fit_size("topk(k=?)", [[UPDATE]], 1050, overhead=0, observed=observed)
    assert 100 < fit.value < 400


def test_integers_and_numpy_arrays_count_with_their_raw_size():
    update = {"w": UPDATE["w"].numpy(), "counts": np.arange(50, dtype=np.int64)}
    fit = fit_size("topk(k=?)", [[update]], 1500)
    assert measure(fit.spec) == pytest.approx(1500 - 400 - 100, rel=0.01)


def test_a_size_out_of_reach_gives_the_range_and_the_obstacle():
    least = measure("svd(rank=1)")
    with pytest.raises(SettingError, match=f"cannot send 50 bytes.* has {least} to"):
        fit_size("svd(rank=?)", [[UPDATE]], 50, overhead=0)
    with pytest.raises(SettingError, match="write shrunk"):
        fit_size("randk(fraction=?)", [[UPDATE]], 1000)


@pytest.mark.parametrize("updates", [UPDATE, [UPDATE], [], [[]]])
def test_updates_in_another_form_are_refused(updates):
    with pytest.raises(InputError, match="list of updates for each client"):
        fit_size("topk(k=?)", updates, 1000)


def test_the_search_finds_a_value_next_to_invalid_ones():
    def size_of(bits):
        if bits > 12:
            raise ValueError("too many bits")
        return 100 * bits

    assert Search(size_of, 1190, 1e9, is_integer=True).run(4) == 12


def test_the_search_stops_at_the_ceiling():
    search = Search(lambda value: 100 + value, 10, 5000, is_integer=True)
    assert search.run(4) == 1
    assert max(search.sizes) == 8192


def test_the_search_raises_the_error_of_a_compressor_that_never_works():
    with pytest.raises(ZeroDivisionError):
        Search(lambda value: value / 0, 10, 1e9, is_integer=False).run(0.1)
