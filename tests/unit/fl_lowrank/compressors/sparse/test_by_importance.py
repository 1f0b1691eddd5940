"""Tests of the sparsifiers with importance weights: definitions and bounds."""

import math

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import (
    F16,
    BySize,
    Exact,
    MdGreedy,
    MdGreedyWeighted,
    MdStochastic,
    MdWeightedGreedy,
    ModelCodec,
    Natural,
    NoGuarantee,
    Shrunk,
    Then,
    TopK,
    Unbiased,
)
from fl_lowrank.compressors.sparse.by_importance import ByImportance
from fl_lowrank.compressors.sparse.importance_sampling import inclusion_probabilities
from fl_lowrank.errors import InputError, SettingError
from fl_lowrank.model.codec import layout_of
from fl_lowrank.types import Importance, State
from tests.support.compressing import error, send

GREEDY = (MdGreedy, MdGreedyWeighted, MdWeightedGreedy)
D = 400


def state_with(weights: Tensor, age: float = 1.0) -> State:
    return {"weights": weights, "age": torch.tensor([age])}


def normal(d: int = D, key: int = 0) -> Tensor:
    return fll.rng.stream(50, key).normal(d)


def drawn(compressor: ByImportance, x: Tensor, weights: Tensor, key: int) -> Tensor:
    """Return the decoded tensor, without serializing the payload."""
    payload, _ = compressor.encode(x, state_with(weights), fll.rng.stream(51, key))
    return fll.decode(payload)


def kinds_of_weights(d: int = D) -> dict[str, Tensor]:
    draws = normal(d, 9).abs()
    one_hot = torch.zeros(d)
    one_hot[d // 3] = 7.0
    few = torch.where(torch.arange(d) % 60 == 0, draws, 0.0)
    return {
        "ones": torch.ones(d),
        "spread": draws,
        "wild": draws**20,
        "one hot": one_hot,
        "few": few,
        "none": torch.zeros(d),
        "tiny": draws * 1e-42,
        "huge": draws / draws.max() * 3e38,
    }


@pytest.mark.parametrize("cls", GREEDY)
@pytest.mark.parametrize("k", [1, 7, D])
def test_greedy_operators_equal_topk_for_equal_weights(
    cls: type[ByImportance], k: int
) -> None:
    ties = normal().mul(2).round()
    for x in (normal(), ties, torch.zeros(D), normal().to(torch.bfloat16)):
        for weights in (torch.ones(D), torch.full((D,), 0.3), torch.zeros(D)):
            state = state_with(weights)
            expected = send(TopK(k=k), x)
            assert torch.equal(send(cls(k=k), x, state=state), expected)


def test_each_operator_matches_its_definition() -> None:
    """The expected values for k = 2 of 5 entries are computed from the definitions."""
    x = torch.tensor([1.0, -8.0, 3.0, 0.5, 4.0])
    w = torch.tensor([3.0, 0.25, 1.0, 2.0, 0.5])
    state = state_with(w)

    def sent(text: str) -> list[float]:
        return send(text, x, state=state).tolist()

    assert sent("md_greedy(k=2)") == [1.0, 0.0, 0.0, 0.5, 0.0]
    # The factors are 3 and 2, divided by their mean 2.5.
    expected = pytest.approx([1.2, 0.0, 0.0, 0.4, 0.0])
    assert sent("md_greedy_weighted(k=2)") == expected
    # With |w x| = 3, 2, 3, 1, 2, the selected weights are 3 and 1, with mean 2.
    expected = pytest.approx([1.5, 0.0, 1.5, 0.0, 0.0])
    assert sent("md_weighted_greedy(k=2)") == expected
    expected = pytest.approx([1.25, 0.0, 2.25, 0.0, 0.0])
    assert sent("md_weighted_greedy(k=2, limit=1.25)") == expected
    # The paper's scale is d / k = 2.5, with the weights divided by their sum 6.75.
    assert sent('md_greedy(k=2, scale="paper")') == [2.5, 0.0, 0.0, 1.25, 0.0]
    factor = 2.5 / 6.75
    for name, positions in (("greedy_weighted", (0, 3)), ("weighted_greedy", (0, 2))):
        expected = [
            factor * float(w[i] * x[i]) if i in positions else 0.0 for i in range(5)
        ]
        found = sent(f'md_{name}(k=2, scale="paper")')
        assert found == pytest.approx(expected)
    y = send('md_stochastic(k=2, scale="paper")', x, state=state)
    assert int((y != 0).sum()) == 2
    assert torch.equal(y[y != 0], 2.5 * x[y != 0])


@pytest.mark.parametrize("k", [1, 20, 399])
def test_inclusion_probabilities_are_capped_proportions(k: int) -> None:
    for name, weights in kinds_of_weights().items():
        wide = weights.to(torch.float64)
        if not wide.any():
            continue
        inclusion = inclusion_probabilities(wide, k)
        assert float(inclusion.sum()) == pytest.approx(k, rel=1e-9), name
        assert float(inclusion.max()) <= 1.0
        assert float(inclusion.min()) > 0.0
        # Uncapped probabilities are proportional to the positive weights.
        free = (inclusion < 1.0) & (wide > 1e-6 * wide.sum())
        ratio = inclusion[free] / wide[free]
        if ratio.numel():
            assert float(ratio.max() / ratio.min()) < 1.001, name


@pytest.mark.parametrize("uniform", [0.05, 1.0])
@pytest.mark.parametrize("name", kinds_of_weights())
def test_zeta_holds_for_all_weights_exactly(uniform: float, name: str) -> None:
    """``E|C(x)|^2 = sum x_i^2 / pi_i``; a value reveals ``pi_i = x_i / C_i``."""
    weights = kinds_of_weights()[name]
    k, seen = 40, torch.full((D,), math.nan, dtype=torch.float64)
    compressor = MdStochastic(k=k, uniform=uniform)
    x = torch.ones(D, dtype=torch.float64)
    for round_ in range(20):
        y = send(compressor, x, round_, state_with(weights))
        assert int((y != 0).sum()) == k  # the sample size is fixed
        seen[y != 0] = 1.0 / y[y != 0]
    found = seen[~seen.isnan()]
    guarantee = compressor.guarantee((D,))
    assert guarantee == Unbiased(D / (k * uniform))
    assert float(found.min()) >= 1.0 / guarantee.zeta - 1e-12
    assert float(found.max()) <= 1.0
    if uniform == 1.0 or name in ("ones", "none"):
        torch.testing.assert_close(found, torch.full_like(found, k / D))


def test_zeta_is_attained_by_misleading_weights() -> None:
    """The worst case: all weight is on k entries, and x is on a different entry."""
    weights = torch.zeros(D)
    weights[:40] = 1.0
    x = torch.zeros(D, dtype=torch.float64)
    x[100] = 1.0
    compressor = MdStochastic(k=40, uniform=0.1)
    found = torch.stack([drawn(compressor, x, weights, i)[100] for i in range(400)])
    zeta = compressor.guarantee((D,)).zeta
    assert 0 < int((found != 0).sum()) < 20
    peak = found.max()
    assert float(peak) == pytest.approx(zeta, rel=1e-6)
    assert torch.equal(found[found != 0], peak.expand(int((found != 0).sum())))


@pytest.mark.parametrize("name", ["spread", "few", "wild"])
def test_md_stochastic_is_unbiased_for_unequal_weights(name: str) -> None:
    """60 counts of 1000 samples at 5 sigma; the false-alarm rate is 4e-5."""
    d, k, draws = 60, 12, 1000
    weights = kinds_of_weights(d)[name]
    x = torch.ones(d, dtype=torch.float64)
    compressor, count = MdStochastic(k=k, uniform=0.3), torch.zeros(d)
    inclusion = (
        0.7 * inclusion_probabilities(weights.to(torch.float64), k) + 0.3 * k / d
    )
    for i in range(draws):
        y = drawn(compressor, x, weights, i)
        count += y != 0
        torch.testing.assert_close(y[y != 0], 1.0 / inclusion[y != 0])
    sigma = torch.sqrt(draws * inclusion * (1.0 - inclusion))
    assert bool(((count - draws * inclusion).abs() <= 5.0 * sigma + 1e-6).all())


def test_adjacent_entries_are_sampled_independently() -> None:
    """Systematic sampling in the original order would never select two neighbors.

    In random order, a pair is selected with probability k (k - 1) / (d (d - 1)), which
    gives 24.75 adjacent pairs per sample. 50 samples, at 5 sigma of a Poisson count.
    """
    x, both, draws = torch.ones(D), 0, 50
    for i in range(draws):
        y = drawn(MdStochastic(k=100), x, torch.ones(D), i)
        both += int(((y[1:] != 0) & (y[:-1] != 0)).sum())
    mean = (D - 1) * 100 * 99 / (D * (D - 1))
    assert abs(both / draws - mean) < 5 * math.sqrt(mean / draws)


def test_weights_proportional_to_the_input_lower_the_variance() -> None:
    """Probabilities proportional to |x| are optimal; mean of 40 heavy-tailed draws."""
    x = normal() ** 3
    right = state_with(x.abs())

    def mean_error(state: State) -> float:
        compressor = MdStochastic(k=40, uniform=0.1)
        return sum(error(x, send(compressor, x, i, state)) for i in range(40)) / 40

    assert mean_error(right) < 0.4 * mean_error(state_with(torch.ones(D)))


def test_paper_scale_samples_without_replacement() -> None:
    """The first draw selects i with probability w_i; 1500 samples at 5 sigma."""
    w = torch.tensor([0.6, 0.3, 0.1])
    pairs = torch.zeros(3)
    for i in range(1500):
        y = drawn(MdStochastic(k=2, scale="paper"), torch.ones(3), w, i)
        pairs[int((y == 0).nonzero())] += 1
    out = torch.zeros(3)
    for a in range(3):
        for b in range(3):
            if a != b:
                out[3 - a - b] += w[a] * w[b] / (1 - w[a])
    sigma = torch.sqrt(1500 * out * (1 - out))
    assert bool(((pairs - 1500 * out).abs() <= 5 * sigma).all())


def test_weights_in_the_cube_retain_the_proven_energy() -> None:
    """For weights in [1, 2], ``|C(x)|^2 >= k / (4 d) |x|^2``."""
    worst = math.inf
    for key in range(40):
        w = 1.0 + fll.rng.stream(52, key).uniform(D)
        if key % 3 == 0:
            w = w.round()
        x = (1.0 / w) * normal(D, key).sign() if key % 2 else normal(D, key)
        for k in (1, 8, 100):
            y = send(MdWeightedGreedy(k=k, limit=2.0), x.double(), state=state_with(w))
            kept = float(y.square().sum() / x.double().square().sum()) * D / k
            worst = min(worst, kept)
    assert 0.25 <= worst < 1.0


@pytest.mark.parametrize("cls", GREEDY)
def test_error_norm_never_exceeds_input_norm(cls: type[ByImportance]) -> None:
    """Without the limit on the factors, the error exceeds the input."""
    x = normal(key=3).double()
    worst = 0.0
    for weights in kinds_of_weights().values():
        state = state_with(weights)
        for k in (1, 20, 390):
            assert error(x, send(cls(k=k), x, state=state)) <= 1.0 + 1e-12
            if cls is not MdGreedy:
                raw = cls(k=k, limit=1e9)
                worst = max(worst, error(x, send(raw, x, state=state)))
    assert worst > 2.0 or cls is MdGreedy


def peak_residual(compressor: ByImportance, num_rounds: int) -> float:
    """Return the peak residual norm for a constant update and adversarial weights."""
    update, weights = normal(key=4), 0.05 + normal(key=5).abs() ** 3
    residual, peak = torch.zeros(D), 0.0
    for round_ in range(num_rounds):
        total = residual + update
        residual = total - drawn(compressor, total, weights * total.abs(), round_)
        peak = max(peak, float(residual.norm() / update.norm()))
    return peak


@pytest.mark.parametrize("cls", GREEDY)
def test_error_feedback_residual_stays_small(cls: type[ByImportance]) -> None:
    """The residual stays bounded, but diverges without a limit on the factors."""
    assert peak_residual(cls(k=80), 60) < 30.0
    if cls is not MdGreedy:
        assert peak_residual(cls(k=80, limit=1e9), 10) > 1e6


@pytest.mark.parametrize("cls", [MdStochastic, *GREEDY])
def test_result_is_invariant_to_the_scale_of_the_weights(
    cls: type[ByImportance],
) -> None:
    """Only the ratios of the weights matter, and encoding leaves them unchanged."""
    x = normal()
    for name, weights in kinds_of_weights().items():
        payload, after = cls(k=30).encode(x, state_with(weights), fll.rng.stream(1))
        assert torch.equal(after["weights"], weights), name
        assert payload.tensor("values").numel() <= 30
        if name in ("spread", "few"):
            y = send(cls(k=30), x, state=state_with(weights))
            z = send(cls(k=30), x, state=state_with(4.0 * weights))
            torch.testing.assert_close(y, z)


def test_weights_are_due_at_the_refresh_interval() -> None:
    compressor = MdWeightedGreedy(k=3, refresh=3)
    state, ages = compressor.init((D,)), []
    for round_ in range(7):
        ages.append(float(state["age"]))
        _, state = compressor.encode(normal(), state, fll.rng.stream(round_))
    assert ages == [0.0, 1.0, 2.0, 0.0, 1.0, 2.0, 0.0]


@pytest.mark.parametrize("bad", [-1.0, math.nan, math.inf])
def test_invalid_weights_are_rejected(bad: float) -> None:
    weights = torch.ones(D)
    weights[3] = bad
    with pytest.raises(InputError, match="md_greedy: expected weights of at least 0"):
        MdGreedy(k=2).encode(normal(), state_with(weights), fll.rng.stream(0))


def test_entries_that_would_overflow_are_rejected() -> None:
    weights = torch.full((D,), 1e-3)
    weights[:2] = 1.0
    x = torch.full((D,), 50000.0, dtype=torch.float16)
    assert float(
        send(MdWeightedGreedy(k=1), x, state=state_with(weights)).max()
    ) == float(x[0])
    with pytest.raises(InputError, match=r"would overflow torch\.float16"):
        send(MdWeightedGreedy(k=100), x, state=state_with(weights))


def test_importance_operators_declare_their_guarantees() -> None:
    for cls in GREEDY:
        for scale in ("mean", "paper"):
            assert isinstance(cls(k=3, scale=scale).guarantee((9,)), NoGuarantee)
    assert isinstance(MdStochastic(k=3, scale="paper").guarantee((9,)), NoGuarantee)
    assert isinstance(MdGreedyWeighted(k=9).guarantee((9,)), NoGuarantee)
    assert MdGreedy(k=9).guarantee((9,)) == Exact()
    assert MdStochastic(k=9).guarantee((9,)) == Exact()
    assert Shrunk(MdStochastic(k=3)).guarantee((9,)).delta == pytest.approx(1 / 6)


def test_importance_names_the_state_entries_with_weights() -> None:
    md = MdGreedy(k=2, steps=7)
    assert TopK(k=2).importance((9,)) is None
    assert md.importance((9,)) == Importance("weights", "age", 7)
    chain = Then(md, Natural())
    assert chain.importance((9,)) == Importance("outer.weights", "outer.age", 7)
    sampled = Shrunk(Then(MdStochastic(k=2), Natural()))
    assert sampled.importance((9,)) == Importance("outer.weights", "outer.age", 10)
    by_size = BySize(threshold=5, small=F16(), large=chain)
    assert by_size.importance((4,)) is None
    for compressor in (md, chain, sampled, by_size):
        found = compressor.importance((9,))
        assert found is not None
        state = compressor.init((9,))
        assert state[found.weights].shape == (9,)
        assert state[found.age].shape == (1,)


def test_model_codec_lists_the_tensors_that_need_weights() -> None:
    model = {"b": torch.zeros(8), "w/1": torch.zeros(60, 50), "v": torch.zeros(70, 3)}
    codec = ModelCodec("b: f16(); v: topk(k=3); *: md_greedy(k=9) >> natural()")
    layout = layout_of(model)
    found = codec.importance(layout)
    assert found == {"w/1": Importance("w/1/outer.weights", "w/1/outer.age", 10)}
    assert found["w/1"].weights in codec.init(layout)
    assert ModelCodec("topk(k=3)").importance(layout) == {}
    bare = ModelCodec("md_greedy(fraction=0.01)").importance(layout)
    assert set(bare) == {"w/1", "v"}  # small tensors are sent in 16 bits


def test_weights_after_a_sparsifier_are_rejected() -> None:
    codec = ModelCodec("topk(k=50) >> md_greedy(k=9)")
    with pytest.raises(SettingError, match="of no use inside topk"):
        codec.importance(layout_of({"w": torch.zeros(300)}))


def test_model_codec_passes_the_weights_to_the_compressor() -> None:
    """As on a client, the weights in the state determine the selected entries."""
    codec = ModelCodec("*: md_greedy(k=2) >> natural()")
    update = {"w": torch.arange(1.0, 10.0)}
    layout = layout_of(update)
    state = codec.init(layout)
    weights = torch.ones(9)
    weights[[1, 3]] = 5.0
    state["w/outer.weights"] = weights
    data, after = codec.encode(update, state, fll.rng.stream(0))
    y = ModelCodec.decode(data, layout)["w"]
    assert y.nonzero().reshape(-1).tolist() == [1, 3]
    assert torch.equal(after["w/outer.weights"], weights)
    assert float(after["w/outer.age"]) == 1.0
