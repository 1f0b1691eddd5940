"""Optimal gradient compression: sparse dithering and spherical compression."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.compare.paper.drawing import Panel, draw_panels
from fl_lowrank.compare.wording import describe_seeds
from fl_lowrank.research import bounds
from fl_lowrank.wire.payloads import data_size

from .convex.descent import DescentMethod
from .convex.tasks import Task, breast_cancer, diabetes
from .convex.tuning import compare, curve, rounds_to
from .measured import Figures, Measured, Sample
from .study import Claim, Finding, Judge, Setting, Settings, Study
from .verdict import Verdict

_SEEDS = range(3)
_GOAL = 1e-4
_TASKS: Mapping[str, Callable[[int], Task]] = {
    "ridge regression": diabetes,
    "logistic regression": breast_cancer,
}
_DIMENSION = 10  # of both tasks
_STEPS = {"step 1/L": False, "best step": True}  # whether the step size is tuned

_NU = 0.1
_OMEGA = 0.25
_ALPHA = 0.2
_UNCOMPRESSED = "identity()"
_DITHERING = f"sparse_dithering(nu={_NU})"
_UNBIASED = f"sparse_dithering_unbiased(omega={_OMEGA})"
_SPHERICAL = f"spherical(alpha={_ALPHA}, block={_DIMENSION})"
_NATURAL = "natural_stochastic()"
_TOPK = {f"topk(k={k})": k for k in range(1, _DIMENSION)}

#: Bits of a message as the paper counts them.
_COUNTED: Mapping[str, float] = {
    _UNCOMPRESSED: bounds.FLOAT_BITS * _DIMENSION,
    _DITHERING: bounds.sparse_dithering_bits(_DIMENSION, _NU),
    _UNBIASED: bounds.sparse_dithering_unbiased_bits(_DIMENSION, _OMEGA),
    _SPHERICAL: bounds.spherical_bits(_DIMENSION, _ALPHA),
    _NATURAL: bounds.natural_bits(_DIMENSION),
    **{uplink: bounds.topk_bits(_DIMENSION, k) for uplink, k in _TOPK.items()},
}

_ENTRIES = 100_000
_BLOCKS = 2_000


def _measure_descent(task: str, step: str, uplink: str, folder: Path) -> Figures:
    del folder
    tasks = [_TASKS[task](seed) for seed in _SEEDS]
    return compare(
        tasks,
        lambda _: DescentMethod(uplink),
        num_rounds=2000,
        goal=_GOAL,
        tuned=_STEPS[step],
    )


def _inputs(seed: int) -> Mapping[str, Tensor]:
    """Return test vectors from several distributions."""
    rng = fll.rng.stream(seed)
    normal = rng.normal(_ENTRIES)
    others = rng.normal(3, _ENTRIES)
    return {
        "Gaussian": normal,
        "Student": normal / others.square().mean(dim=0).sqrt(),  # 3 degrees of freedom
        "worst case": _worst_case_vector(seed),
    }


def _worst_case_vector(seed: int) -> Tensor:
    """Draw the worst-case vector for sparse dithering, whose levels need the most bits.

    Quantization level k starts at k - 1/2 quantization steps. Among all distributions
    of levels that give unit-norm vectors, the entropy is largest if the probability
    decays exponentially with the square of the level.
    """
    levels = torch.arange(-50, 51, dtype=torch.float64)
    # Just inside the bin, despite rounding.
    sizes = (levels.abs() - 0.48).clamp(min=0.0)
    low, high = 0.0, 10.0
    for _ in range(60):
        rate = (low + high) / 2
        shares = torch.softmax(-rate * sizes**2, dim=0)
        fits = float(shares @ sizes**2) < 1 / (4 * _NU)  # a step is 2 sqrt(nu / d)
        low, high = (low, rate) if fits else (rate, high)
    generator = torch.Generator().manual_seed(seed)
    drawn = torch.multinomial(shares, _ENTRIES, replacement=True, generator=generator)
    return (levels.sign() * sizes)[drawn].float()


def _measure_sizes(uplink: str, folder: Path) -> Figures:
    """Measure the bits per entry for each distribution of vectors."""
    del folder
    compressor = fll.parse(uplink)
    found: dict[str, list[float]] = {}
    for seed in _SEEDS:
        for name, x in _inputs(seed).items():
            payload, _ = compressor.encode(x, {}, fll.rng.stream(seed, name))
            found.setdefault(name, []).append(8 * data_size(payload) / _ENTRIES)
    return found


def _measure_directions(folder: Path) -> Figures:
    """Measure the average bits that encode the index of a direction."""
    del folder
    compressor = fll.SphericalUnbiased(alpha=_ALPHA, block=_DIMENSION)
    found = []
    for seed in _SEEDS:
        rng = fll.rng.stream(seed)
        payload, _ = compressor.encode(rng.normal(_BLOCKS * _DIMENSION), {}, rng)
        found.append(8 * payload.tensor("numbers").numel() / _BLOCKS)
    return {"bits": found}


def _settings(full: bool) -> Settings:
    del full  # the default already has the paper's size
    return {
        **{
            f"sizes: {uplink}": Setting(partial(_measure_sizes, uplink))
            for uplink in (_DITHERING, _UNBIASED)
        },
        "directions": Setting(_measure_directions),
        **{
            _descent(task, step, uplink): Setting(
                partial(_measure_descent, task, step, uplink)
            )
            for task in _TASKS
            for step in _STEPS
            for uplink in _COUNTED
        },
    }


def _descent(task: str, step: str, uplink: str) -> str:
    return f"{task}, {step}: {uplink}"


def _fewer_bytes(task: str, step: str) -> Judge:
    """Compare the paper's compressors with the best Top-k, by bytes to the goal."""

    def judge(measured: Measured) -> Finding:
        def size(uplink: str) -> Sample:
            setting = _descent(task, step, uplink)
            return measured.sample(setting, rounds_to(_GOAL)).times(_bytes(uplink))

        sizes = {uplink: size(uplink) for uplink in _TOPK}
        best = min(sizes, key=lambda uplink: sizes[uplink].mean)
        ours = [size(uplink) for uplink in (_DITHERING, _UNBIASED, _SPHERICAL)]
        listing = " / ".join(f"{found:,.0f}" for found in ours)
        most = max(found.mean for found in ours)
        return Finding(
            f"at most {most:,.0f}; best Top-k {sizes[best].mean:,.0f}",
            Verdict.of([found.mean < sizes[best].mean for found in ours]),
            f"{listing} with sparse dithering / its unbiased form / spherical "
            f"compression; `{best}` {sizes[best]:,.0f}, `{_NATURAL}` "
            f"{size(_NATURAL):,.0f}, uncompressed {size(_UNCOMPRESSED):,.0f}",
        )

    return judge


def _bytes(uplink: str) -> float:
    return _COUNTED[uplink] / 8


def _bits_in_the_worst_case(measured: Measured) -> Finding:
    setting = f"sizes: {_DITHERING}"
    found = {name: measured.sample(setting, name) for name in _inputs(0)}
    claimed = bounds.sparse_dithering_bits(_ENTRIES, _NU) / _ENTRIES
    least = bounds.uncertainty_bits(_ENTRIES, _NU) / _ENTRIES
    worst = max(found.values(), key=lambda sample: sample.mean)
    listing = ", ".join(f"{name} {bits:.2f}" for name, bits in found.items())
    return Finding(
        f"at most {worst.mean:.2f}, which is {worst.mean - least:.2f} above the lower "
        "bound",
        Verdict.of([worst.mean <= claimed]),
        listing,
    )


def _saving_of_unbiased(measured: Measured) -> Finding:
    whole = Sample((bounds.FLOAT_BITS / (1 + _OMEGA),) * len(_SEEDS))
    savings = {
        name: whole.over(measured.sample(f"sizes: {_UNBIASED}", name))
        for name in _inputs(0)
    }
    listing = ", ".join(f"{name} {saving:.1f}" for name, saving in savings.items())
    least = min(saving.mean for saving in savings.values())
    verdict = Verdict.of([s.mean >= 9.9 for s in savings.values()])
    return Finding(f"at least {least:.1f}x", verdict, listing)


def _bits_of_a_direction(measured: Measured) -> Finding:
    bits = measured.sample("directions", "bits")
    least = Sample((bounds.spherical_cap_bits(_DIMENSION, _ALPHA),) * len(_SEEDS))
    over = bits.minus(least)
    return Finding(f"{over:.2f}", Verdict.of([over.mean <= 3.0]))


def _draw(measured: Measured, path: Path) -> None:
    uplinks = [_UNCOMPRESSED, "topk(k=1)", "topk(k=3)", "topk(k=5)", _NATURAL]
    uplinks += [_DITHERING, _UNBIASED, _SPHERICAL]
    panels = [
        Panel(
            "Bytes, counted as in the paper",
            "Relative optimality gap",
            {
                uplink: curve(
                    measured,
                    _descent(task, step, uplink),
                    in_bytes=False,
                    factor=_bytes(uplink),
                )
                for uplink in uplinks
            },
            title=f"{task}, {step}",
            log="xy",
        )
        for task in _TASKS
        for step in _STEPS
    ]
    datasets = "diabetes (ridge regression) / breast cancer (logistic regression)"
    draw_panels(path, panels, task=f"{datasets}, 1 client, {describe_seeds(_SEEDS)}")


_PAPER: Sequence[tuple[str, str, str]] = (
    ("ridge regression", "diabetes", "about 9,000; best Top-k 50,000"),
    ("logistic regression", "breast cancer", "about 2,500; best Top-k 12,000"),
)

OPTIMAL = Study(
    "Optimal compression",
    'A. Albasyoni, M. Safaryan, L. Condat, P. Richtarik, "Optimal Gradient Compression '
    'for Distributed and Federated Learning", 2020, arXiv 2010.03246.',
    claims=[
        Claim(
            f"`{_DITHERING}`: bits per entry, for any vector",
            "at most 3.35, which is 1.69 above the lower bound",
            _bits_in_the_worst_case,
        ),
        Claim(
            f"`{_UNBIASED}`: compression ratio against float32, accounting for the "
            "slower convergence",
            "9.9x",
            _saving_of_unbiased,
        ),
        Claim(
            "Spherical compression: bits per direction in excess of the lower bound",
            "at most 3",
            _bits_of_a_direction,
        ),
        *(
            Claim(
                f"{task.capitalize()} ({data}, d = {_DIMENSION}), "
                f"{step.replace('step', 'step size')}: the paper's compressors need "
                f"fewer bytes than Top-k to reach an optimality gap of {_GOAL:g}",
                figure,
                _fewer_bytes(task, step),
            )
            for task, data, figure in _PAPER
            for step in _STEPS
        ),
    ],
    settings=_settings,
    draw=_draw,
)
