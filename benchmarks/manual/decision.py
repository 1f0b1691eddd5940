"""The tables and the estimates with which the guide answers "Will it help me?"."""

from collections.abc import Iterator, Mapping
from functools import partial
from statistics import fmean, median

from . import deployment, fresh_processes, large_deployment, training
from .links import format_link
from .results import TIMES, Results, format_table

_link = partial(format_link, docs="../")
_HEADINGS = (
    "Model and number of weights",
    "Clients",
    "Link",
    "Less traffic",
    "Time per round",
)
_UNLIMITED = "no limit"
#: The clients of the tasks of `training` that train one MLP in fleets of three sizes.
_FLEETS = {
    "sgd": "5 of 10",
    "many_clients": "10 of 100",
    "rarely_sampled": "10 of 1,000",
}
#: The bandwidth for which the smallest useful model is estimated.
_EXAMPLE_MBIT = 10


def _format_deployed(ratio: float, plain: float, compressed: float) -> list[str]:
    """Format the total ratio, and a round's seconds with and without compression."""
    spec = ".1f" if plain < 10.0 else ".0f"
    seconds = f"{compressed:{spec}} s instead of {plain:{spec}} s"
    return [f"{ratio:.0f}{TIMES}", seconds]


def _compare_rounds(runs: Results, **settings: object) -> list[str]:
    """Format a pair of deployed runs that store the figures of a typical round."""
    plain, compressed = runs.select("seconds", **settings)
    ratio = runs.compute_ratio("up", "down", **settings)
    return _format_deployed(ratio, plain, compressed)


def _describe_small_models(runs: Results) -> Iterator[list[str]]:
    for name in "NumPy app", "PyTorch CNN":
        app = fresh_processes.APPS[name]
        title = f"{name}, {fresh_processes.count_weights(app):,}"
        model = _link(title, "a-new-process-for-each-message")
        yield [model, "2", _UNLIMITED, *_compare_rounds(runs, **app)]


def _describe_slow_links(runs: Results) -> Iterator[list[str]]:
    for name, up, down in deployment.LINKS:
        model = _link(deployment.MODEL_TITLES[name], "slow-links")
        link = f"{up} Mbit/s" if up == down else f"{up} Mbit/s up, {down} down"
        # Like is compared with like if plain Flower has run only its first round.
        is_first = runs.average("num_rounds", mbit_up=up, compressed=False) == 1
        (plain, *plain_sizes), (compressed, *sizes) = (
            deployment.read_round(runs, up, compressed=x, is_first=is_first)
            for x in (False, True)
        )
        ratio = sum(plain_sizes) / sum(sizes)
        saving, seconds = _format_deployed(ratio, plain, compressed)
        if is_first:
            seconds += " (first rounds)"
        yield [model, "2", link, saving, seconds]


def _describe_large_model(runs: Results) -> Iterator[list[str]]:
    """Yield the runs without a database, in which compression gains least."""
    model = _link("DistilGPT2, 82 million", "a-large-model-on-a-superlink")
    rounds = large_deployment.ROUNDS[1:]
    sizes = [f"{name}_{number}" for name in ("up", "down") for number in rounds]
    for setup in large_deployment.SETUPS:
        if setup["database"]:
            continue
        plain, compressed = (
            fmean(runs.average(f"seconds_{n}", **setup, compressed=x) for n in rounds)
            for x in (False, True)
        )
        link = _UNLIMITED if setup["mbit"] is None else f"{setup['mbit']} Mbit/s"
        ratio = runs.compute_ratio(*sizes, **setup)
        yield [model, "1", link, *_format_deployed(ratio, plain, compressed)]


def tabulate_savings(results: Mapping[str, Results]) -> str:
    """Return the saving and the time per round of deployments, by model and link."""
    rows = [
        *_describe_small_models(results["fresh-processes"]),
        *_describe_slow_links(results["slow-links"]),
        *_describe_large_model(results["large-deployment"]),
    ]
    return format_table(_HEADINGS, rows)


def tabulate_simulated_savings(results: Mapping[str, Results]) -> str:
    """Return the saving and the CPU time of simulations, by the size of the fleet."""
    runs = results["training"]
    rows = (
        [
            clients,
            f"{runs.compute_ratio('up', 'down', task=task):.0f}{TIMES}",
            f"{training.compute_cpu_factor(runs, task):.1f} times as much",
        ]
        for task, clients in _FLEETS.items()
    )
    return format_table(("Clients per round", "Less traffic", "CPU time"), rows)


def summarize_break_even(results: Mapping[str, Results]) -> str:
    """Return the items on the fastest link and the smallest model that gain time."""
    speed = median(training.list_break_even_speeds(results["training"]))
    app = fresh_processes.APPS["NumPy app"]
    mbit = results["fresh-processes"].compute_break_even("cpu_seconds", **app)
    millions = _EXAMPLE_MBIT / mbit * fresh_processes.count_weights(app) / 1e6
    estimate = _link("We estimate", "when-compression-saves-time")
    return (
        f"- **Your model is small, and your links are fast.** {estimate} that a "
        "network of around 100,000 weights gets shorter rounds only on links below "
        f"about {speed:.0f} Mbit/s.\n"
        "- **Your model is small, and your app does not use PyTorch.** A SuperNode "
        "then [imports PyTorch](limits.md#costs) for each message with a model. At "
        f"{_EXAMPLE_MBIT} Mbit/s, we estimate that rounds get shorter only above about "
        f"{millions:.1f} million float32 weights. That threshold grows at least in "
        "proportion to the bandwidth.\n"
    )
