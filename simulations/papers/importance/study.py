"""Importance weights: four mirror descent (MD) operators against Top-k and Rand-k."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fl_lowrank.compare.paper.drawing import Panel, draw_panels
from fl_lowrank.compare.wording import describe_seeds

from ..convex.descent import DescentMethod
from ..convex.quadratics import Problem
from ..convex.tasks import libsvm
from ..convex.tuning import MethodOf, bytes_to, compare, curve
from ..measured import Figures, Measured, Sample
from ..study import Claim, Finding, Judge, Setting, Settings, Study, or_shorter
from ..training import plan_training, train, train_shorter
from ..verdict import Verdict
from .weights import by_curvature, solved

_SEEDS = range(3)
_KEPT = "fraction=0.2"
_TOPK, _RANDK = f"topk({_KEPT})", f"randk({_KEPT})"
_OPERATORS = ("stochastic", "greedy", "greedy_weighted", "weighted_greedy")
_CLIENTS = (1, 10)
_NUM_ROUNDS = 100
_SLACK = 0.95  # reaching this fraction of a baseline's digits is a tie
_TOLERANCE = 1.0  # trailing by this many percentage points is a tie
_ROUNDED, _SIGN = " >> natural()", " >> sign()"

_SETS = ("mushrooms", "a9a", "w8a", "phishing")
_GOAL = 1e-4
_FRACTIONS = (0.05, 0.2, 1.0)


def _with_defaults(name: str) -> str:
    """Return the spec string of an operator with this library's defaults."""
    return f"md_{name}({_KEPT})"


def _published(name: str) -> str:
    """Return the spec string of an operator as published, reweighted every round."""
    return f'md_{name}({_KEPT}, scale="paper", refresh=1)'


_FORMS: Mapping[str, Callable[[str], str]] = {
    "as published": _published,
    "with this library's defaults": _with_defaults,
}
_ALL = [_TOPK, _RANDK, *(form(n) for form in _FORMS.values() for n in _OPERATORS)]
_WEIGHTED = _with_defaults("weighted_greedy")


# The slides' first setting: no error feedback, IID data.


def _slides(uplink: str, num_clients: int) -> str:
    return f"mushrooms, {_clients(num_clients)}: {uplink}"


def _clients(number: int) -> str:
    return f"{number} client{'s' * (number > 1)}"


def _measure_slides(uplink: str, num_clients: int, folder: Path) -> Figures:
    del folder
    total = 1.0 if "paper" in uplink else None

    def method(problem: Problem) -> DescentMethod:
        return DescentMethod(
            uplink, weigh=solved(problem, total=total, num_gradients=10)
        )

    tasks = [libsvm("mushrooms", num_clients, s, by_label=False) for s in _SEEDS]
    return compare(tasks, method, num_rounds=_NUM_ROUNDS)


def _no_worse(
    form: Callable[[str], str], operators: Sequence[str], baseline: str
) -> Judge:
    """Compare operators with a baseline by their correct digits after all rounds."""

    def judge(measured: Measured) -> Finding:
        listing = []
        parts = []
        for number in _CLIENTS:
            other = measured.sample(_slides(baseline, number), "digits")
            found = {
                name: measured.sample(_slides(form(name), number), "digits")
                for name in operators
            }
            listed = ", ".join(f"{name} {digits:.2f}" for name, digits in found.items())
            listing.append(f"{_clients(number)}: {listed}; `{baseline}` {other:.2f}")
            parts += [s.mean >= _SLACK * other.mean for s in found.values()]
        return Finding(_count_passed(parts), Verdict.of(parts), "\n".join(listing))

    return judge


def _count_passed(parts: Sequence[bool]) -> str:
    return f"in {sum(parts)} of {len(parts)} comparisons"


def _rounding(measured: Measured) -> Finding:
    """Compare each operator with and without rounding its values to powers of two."""
    lost = []
    fewer = []
    for number in _CLIENTS:
        for uplink in _ALL:
            whole, rounded = _slides(uplink, number), _slides(uplink + _ROUNDED, number)
            digits = [measured.sample(s, "digits").mean for s in (whole, rounded)]
            sizes = [measured.sample(s, "bytes").mean for s in (whole, rounded)]
            lost.append(1 - digits[1] / digits[0])
            fewer.append(sizes[0] / sizes[1])
    good = sum(share <= 1 - _SLACK for share in lost)
    return Finding(
        f"messages are {min(fewer):.1f}x to {max(fewer):.1f}x smaller; the final loss "
        f"is as precise in {good} of {len(lost)} runs",
        Verdict.of([share <= 1 - _SLACK for share in lost]),
    )


# Comparison at equal traffic: EF21, with one label per client.


def _measure_bytes(name: str, method: MethodOf, folder: Path) -> Figures:
    del folder
    tasks = [libsvm(name, 4, seed, by_label=True) for seed in _SEEDS]
    return compare(tasks, method, num_rounds=300, goal=_GOAL, factor=8.0)


def _ef21(uplink: str, problem: Problem) -> DescentMethod:
    return DescentMethod(uplink, "ef21", solved(problem, total=None, num_gradients=10))


def _by_curvature(uplink: str, problem: Problem) -> DescentMethod:
    return DescentMethod(uplink, "ef21", by_curvature(problem))


def _joint_step(uplink: str, problem: Problem) -> DescentMethod:
    del problem
    return DescentMethod(uplink, "ef21", joint_step=True)


def _kept(values: str) -> list[str]:
    return [f"topk(fraction={fraction}){values}" for fraction in _FRACTIONS]


_METHODS: Mapping[str, MethodOf] = {
    **{
        uplink: partial(_ef21, uplink)
        for uplink in [*_kept(""), *_kept(_ROUNDED), *_kept(_SIGN), _WEIGHTED]
    },
    f"{_WEIGHTED}, by curvature": partial(_by_curvature, _WEIGHTED),
    f"{_TOPK}, joint step": partial(_joint_step, _TOPK),
    f"{_TOPK}{_SIGN}, joint step": partial(_joint_step, _TOPK + _SIGN),
}


def _fewer_bytes(names: Iterable[str], than: Iterable[str]) -> Judge:
    """Compare the best of two groups of methods by bytes to the goal, per dataset."""

    def judge(measured: Measured) -> Finding:
        def best(data: str, names: Iterable[str]) -> Sample:
            sizes = [
                bytes_to(measured, f"{data}: {method_name}", _GOAL)
                for method_name in names
            ]
            return min(sizes, key=lambda sample: sample.mean)

        savings = {data: best(data, than).over(best(data, names)) for data in _SETS}
        listing = ", ".join(f"{data} {saving:.2f}x" for data, saving in savings.items())
        return Finding(
            listing, Verdict.of([s.mean * _SLACK > 1.0 for s in savings.values()])
        )

    return judge


# The slides' second setting, a network.

_NETWORK = {
    **{"dataset": "cifar10", "model": "resnet18", "partition": "iid"},
    **{"size-skew": 0.0, "num-rounds": 2000, "evaluate-every": 50, "lr": 0.05},
    **{"feedback": "plain", "local-epochs": 1, "batch-size": 128},
}


_SHORTER = {
    **_NETWORK,
    **{"dataset": "cifar10-16", "model": "resnet18-narrow", "train-samples": 5000},
    **{"num-rounds": 20, "local-steps": 10, "batch-size": 32},
}
_SHORTENING = (
    "one client, a quarter of the network's width, 5,000 images of 16 x 16 pixels, 200 "
    "steps, one seed"
)


def _network(
    called: str, how: Callable[..., Figures], num_clients: int, common: Any
) -> Settings:
    return {
        f"{called}: {uplink}": plan_training(
            how, num_clients, {**common, "uplink": uplink}
        )
        for uplink in [_TOPK, _RANDK, *map(_with_defaults, _OPERATORS)]
    }


def _as_accurate(called: str) -> Judge:
    """Compare all operators with Rand-k, and weighted greedy also with Top-k."""

    def judge(measured: Measured) -> Finding:
        found = {
            uplink: measured.sample(f"{called}: {uplink}", "accuracy")
            for uplink in [_TOPK, _RANDK, *map(_with_defaults, _OPERATORS)]
        }
        listing = ", ".join(
            f"`{name}` {accuracy:.1f}%" for name, accuracy in found.items()
        )
        pairs = [(_with_defaults(name), _RANDK) for name in _OPERATORS]
        pairs.append((_WEIGHTED, _TOPK))
        parts = [found[a].mean >= found[b].mean - _TOLERANCE for a, b in pairs]
        return Finding(_count_passed(parts), Verdict.of(parts), listing)

    return judge


def _settings(full: bool) -> Settings:
    slides = {
        _slides(uplink + rounding, n): Setting(
            partial(_measure_slides, uplink + rounding, n), "mushrooms"
        )
        for n in _CLIENTS
        for uplink in _ALL
        for rounding in ("", _ROUNDED)
    }
    at_equal_bytes = {
        f"{data}: {method_name}": Setting(partial(_measure_bytes, data, method), data)
        for data in _SETS
        for method_name, method in _METHODS.items()
    }
    network = _network("resnet18", train, 10, _NETWORK) if full else {}
    return {**slides, **at_equal_bytes, **network}


def _draw(measured: Measured, path: Path) -> None:
    operators = [_TOPK, _RANDK, *map(_with_defaults, _OPERATORS)]
    operators.append(_published("weighted_greedy"))
    names = [_TOPK, _TOPK + _ROUNDED, _TOPK + _SIGN, _WEIGHTED]
    names += [
        f"{_WEIGHTED}, by curvature",
        f"{_TOPK}, joint step",
        f"{_TOPK}{_SIGN}, joint step",
    ]
    slides = [
        Panel(
            "Round",
            "Relative optimality gap",
            {
                uplink: curve(measured, _slides(uplink, number), in_bytes=False)
                for uplink in operators
            },
            title=f"mushrooms, {_clients(number)}, IID, no error feedback",
            log="xy",
        )
        for number in _CLIENTS
    ]
    sets = [
        Panel(
            "Bytes sent per client",
            "Relative optimality gap",
            {
                method_name: curve(measured, f"{data}: {method_name}", in_bytes=True)
                for method_name in names
            },
            title=f"{data}, 4 clients with one label each, EF21",
            log="xy",
        )
        for data in ("mushrooms", "w8a")
    ]
    task = f"LIBSVM datasets, logistic regression, {describe_seeds(_SEEDS)}"
    draw_panels(path, [*slides, *sets], task=task)


IMPORTANCE = Study(
    "Importance",
    'F. Khafizov, "Adaptive compression in distributed optimization" (in Russian), '
    "MIPT, slides of 2024. MD stands for mirror descent, which finds the importance "
    f"weights. Convex problems are compared by the optimality gap after {_NUM_ROUNDS} "
    "rounds, and the network by test accuracy.",
    claims=[
        *(
            Claim(
                f"The MD operators, {listing}, converge no worse than Rand-k",
                "",
                _no_worse(form, _OPERATORS, _RANDK),
            )
            for listing, form in _FORMS.items()
        ),
        *(
            Claim(
                f"MD weighted greedy, {listing}, converges as well as Top-k",
                "",
                _no_worse(form, _OPERATORS[3:], _TOPK),
            )
            for listing, form in _FORMS.items()
        ),
        Claim(
            "With ResNet-18 on CIFAR-10, the MD operators are as accurate as Rand-k, "
            "and MD weighted greedy as Top-k",
            "",
            or_shorter(
                _as_accurate("resnet18"), _as_accurate("resnet18, shorter"), _SHORTENING
            ),
        ),
        Claim(
            "Rounding values to powers of two reduces the traffic without slowing "
            "convergence",
            "",
            _rounding,
        ),
    ],
    questions=[
        Claim(
            f"Open question: what needs less traffic than `{_TOPK}` to reach an "
            f"optimality gap of {_GOAL:g} with EF21? Importance weights",
            "",
            _fewer_bytes([_WEIGHTED, f"{_WEIGHTED}, by curvature"], [_TOPK]),
        ),
        Claim(
            f"One bit per value, `{_TOPK}{_SIGN}`",
            "",
            _fewer_bytes([_TOPK + _SIGN], [_TOPK]),
        ),
        Claim(
            "One bit per value against Top-k, each with its best k",
            "",
            _fewer_bytes(_kept(_SIGN), _kept("")),
        ),
        Claim(
            f"One bit per value against powers of two, `{_TOPK}{_ROUNDED}`, each with "
            "its best k",
            "",
            _fewer_bytes(_kept(_SIGN), _kept(_ROUNDED)),
        ),
        Claim(
            f"`{_TOPK}` with a joint line search, for which each client sends two "
            "more values",
            "",
            _fewer_bytes([f"{_TOPK}, joint step"], [_TOPK]),
        ),
    ],
    settings=_settings,
    draw=_draw,
    short=_network("resnet18, shorter", train_shorter, 1, _SHORTER),
)
