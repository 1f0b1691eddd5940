"""Low-rank compressors in DCGD, EF, EF21 and DIANA, against others at equal traffic."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .measured import Figures, Measured, Sample
from .study import Claim, Finding, Judge, Settings, Study, or_shorter
from .training import RUNS, plan_training, plot_runs, train, train_shorter
from .verdict import Verdict

_ROUNDED_FACTORS = "powersgd(rank=10) >> natural()"
_ROUNDED_ENTRIES = "topk(fraction=0.07) >> natural()"
#: By error-feedback method: the low-rank compressors, then competitors with about the
#: same message size.
type _Methods = Mapping[str, tuple[tuple[str, ...], tuple[str, ...]]]
_SMALL: _Methods = {
    "plain": (
        ("svd(rank=1)", "atomo(rank=1)"),
        ("topk(fraction=0.01)", "qsgd(levels=20)"),
    ),
    "ef": (
        (_ROUNDED_FACTORS, "svd(rank=1)", "rsvd(rank=1)", "powersgd(rank=1)"),
        (_ROUNDED_ENTRIES, "topk(fraction=0.01)"),
    ),
    "ef21": (
        (_ROUNDED_FACTORS, "svd(rank=1)"),
        (_ROUNDED_ENTRIES, "topk(fraction=0.08) >> sign()"),
    ),
    "diana": (
        ("atomo(rank=1)",),
        ("qsgd(levels=20)", "randk(fraction=0.09) >> natural_stochastic()"),
    ),
}
#: Convolution kernels have larger rank-1 factors, so the competitors get a larger
#: budget. Only the best compressor of each family on the small network is compared;
#: EF21 is omitted because it matched EF there.
_KERNEL_FACTORS = "powersgd(rank=8) >> natural()"
_KERNEL_ENTRIES = "topk(fraction=0.12) >> natural()"
_RESNET: _Methods = {
    "plain": (("svd(rank=1)",), ("qsgd(levels=25)",)),
    "ef": ((_KERNEL_FACTORS,), (_KERNEL_ENTRIES,)),
    "diana": (("atomo(rank=1)",), ("qsgd(levels=25)",)),
}
_LABELS = {"plain": "DCGD", "ef": "EF", "ef21": "EF21", "diana": "DIANA"}
_BASELINE = "uncompressed"
_NUM_CLIENTS = 5
_TOLERANCE = 1.0  # percentage points; smaller differences count as a tie

_COMMON: Mapping[str, Any] = {
    **{"alpha": 0.5, "local-epochs": 1, "batch-size": 32, "lr": 0.1},
    **{"fraction-evaluate": 0.0},
}


@dataclass(frozen=True)
class _Task:
    """Run config overrides, and the methods to compare."""

    changes: Mapping[str, Any]
    methods: _Methods


_FASHION, _CIFAR, _SHORTER = "fashion", "cifar10", "cifar10, shorter"
_TASKS: Mapping[str, _Task] = {
    _FASHION: _Task(
        {
            **{"dataset": "fashion-mnist", "model": "mlp", "train-samples": 3000},
            **{"num-rounds": 20},
        },
        _SMALL,
    ),
    _CIFAR: _Task(
        {
            **{"dataset": "cifar10", "model": "resnet20", "num-rounds": 200},
            "evaluate-every": 5,
        },
        _RESNET,
    ),
    _SHORTER: _Task(
        {
            **{"dataset": "cifar10-16", "model": "resnet20", "train-samples": 2000},
            "num-rounds": 12,
        },
        _RESNET,
    ),
}
_SHORTENING = "2,000 images of 16 x 16 pixels, 12 rounds instead of 200, one seed"


def _setting(task: str, feedback: str, uplink: str) -> str:
    return f"{task}: {_LABELS[feedback]}, {uplink}"


def _settings(full: bool) -> Settings:
    found = _runs(_FASHION, train)
    return {**found, **_runs(_CIFAR, train)} if full else found


def _runs(task: str, how: Callable[..., Figures]) -> Settings:
    common = {**_COMMON, **_TASKS[task].changes}
    found = {
        f"{task}: {_BASELINE}": plan_training(
            how, _NUM_CLIENTS, common | {"uplink": "none"}
        )
    }
    for feedback, families in _TASKS[task].methods.items():
        for uplink in sum(families, ()):
            changes = common | {"uplink": uplink, "feedback": feedback}
            found[_setting(task, feedback, uplink)] = plan_training(
                how, _NUM_CLIENTS, changes
            )
    return found


def _accuracies(
    measured: Measured, task: str, feedback: str, family: int
) -> dict[str, Sample]:
    return {
        uplink: measured.sample(_setting(task, feedback, uplink), "accuracy")
        for uplink in _TASKS[task].methods[feedback][family]
    }


def _no_loss(task: str) -> Judge:
    def judge(measured: Measured) -> Finding:
        baseline = f"{task}: {_BASELINE}"
        accuracy, sent = (
            measured.sample(baseline, name) for name in ("accuracy", "up")
        )
        lines, parts = [], []
        for feedback in _TASKS[task].methods:
            found = _accuracies(measured, task, feedback, 0)
            parts += [s.mean >= accuracy.mean - _TOLERANCE for s in found.values()]
            listed = ", ".join(f"`{name}` {s:.1f}%" for name, s in found.items())
            lines.append(f"{_LABELS[feedback]} {listed}")
        uplink = _TASKS[task].methods["ef"][0][0]
        best = _setting(task, "ef", uplink)
        saving = sent.over(measured.sample(best, "up")).mean
        figure = (
            f"true for {sum(parts)} of {len(parts)} compressors; `{uplink}` reaches "
            f"{measured.sample(best, 'accuracy'):.1f}% at {saving:.0f}x uplink "
            f"compression, uncompressed training {accuracy:.1f}%"
        )
        return Finding(figure, Verdict.of(parts), "\n".join(lines))

    return judge


def _better(task: str) -> Judge:
    """Compare the best low-rank compressor with the best competitor.

    A difference counts if it exceeds its standard deviation over seeds, or one
    percentage point if there is only one seed.
    """

    def judge(measured: Measured) -> Finding:
        lines, parts, pairs = [], [], []
        for feedback in _TASKS[task].methods:
            ours, others = (
                max(
                    _accuracies(measured, task, feedback, family).items(),
                    key=lambda item: item[1].mean,
                )
                for family in (0, 1)
            )
            label = _LABELS[feedback]
            lines.append(
                f"{label} `{ours[0]}` {ours[1]:.1f}%, `{others[0]}` {others[1]:.1f}%"
            )
            more = ours[1].minus(others[1])
            least = _TOLERANCE if more.deviation is None else more.deviation
            parts.append(more.mean > least)
            pairs.append((ours[1], others[1]))
        ours, others = (
            max(family, key=lambda accuracy: accuracy.mean)
            for family in zip(*pairs, strict=True)
        )
        figure = f"best low-rank {ours:.1f}%, best competitor {others:.1f}%"
        return Finding(figure, Verdict.of(parts), "\n".join(lines))

    return judge


def _draw(measured: Measured, path: Path) -> None:
    del measured  # the curves are in the files of the runs
    names = {f"{_FASHION}: {_BASELINE}": _BASELINE}
    for feedback, families in _SMALL.items():
        for uplink, *_ in families:
            setting = _setting(_FASHION, feedback, uplink)
            names[setting] = f"{_LABELS[feedback]}, {uplink}"
    plot_runs(names, path.parent / RUNS / path.stem, path)


def _claims(
    network: str, judge: Callable[[Callable[[str], Judge]], Judge]
) -> list[Claim]:
    """Return both claims for one network; `judge` binds each judge to its task."""
    quality = "Low-rank compression causes no significant loss of accuracy"
    better = (
        "Low-rank compression beats quantization and sparsification at equal traffic"
    )
    return [
        Claim(f"{quality}, {network}", "", judge(_no_loss)),
        Claim(f"{better}, {network}", "", judge(_better)),
    ]


LOW_RANK = Study(
    "Low rank",
    'A. Rebrikov, A. Zyl, A. Beznosikov, "Low-rank decompositions in distributed and '
    'federated learning" (in Russian), a project description. Values are test '
    f"accuracies, with {_NUM_CLIENTS} clients and non-IID data.",
    claims=[
        *_claims(
            "Fashion-MNIST",
            lambda judge: judge(_FASHION),
        ),
        *_claims(
            "ResNet-20 on CIFAR-10",
            lambda judge: or_shorter(judge(_CIFAR), judge(_SHORTER), _SHORTENING),
        ),
    ],
    settings=_settings,
    draw=_draw,
    short=_runs(_SHORTER, train_shorter),
)
