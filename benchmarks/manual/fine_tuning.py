"""Fine-tuning: all weights of a vision transformer, and the example app."""

import math
from typing import Any

from fl_lowrank.defaults import AUTO

from .. import pretrained
from ..tasks import pretrained_models
from .policy import Setup
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    Settings,
    format_mean,
    format_table,
    pair_runs,
)

PLAIN_LINKS = {"uplink": "identity()", "downlink": "identity()"}
DEFAULT_LINKS = {"uplink": AUTO, "downlink": AUTO}
COMPACT_LINKS = {"preset": "compact"}
_PLAIN = PLAIN_LINKS | {"has_initial": False}
#: The default settings, without and with ``initial_arrays`` on the clients.
DOWNLOADING = DEFAULT_LINKS | {"has_initial": False}
LOADING = DEFAULT_LINKS | {"has_initial": True}
_LINKS = {
    "uncompressed": _PLAIN,
    "default": DOWNLOADING,
    "default, with `initial_arrays`": LOADING,
    "compact, with `initial_arrays`": COMPACT_LINKS | {"has_initial": True},
}
_NUM_ROUNDS, _NUM_CLIENTS, _NUM_STEPS = 4, 3, 4


def measure_images(seed: int, *, has_initial: bool, **links: Any) -> Figures:
    """Return the loss after each round, and the kilobytes per client and round."""
    run = pretrained.train(
        pretrained_models.build_whole_model_task(num_clients=_NUM_CLIENTS, seed=seed),
        seed=seed,
        num_rounds=_NUM_ROUNDS,
        num_steps=_NUM_STEPS,
        has_initial=has_initial,
        **(DEFAULT_LINKS | links),
    )
    losses = {f"loss {i}": loss for i, loss in enumerate(run.losses)}
    return losses | {"kilobytes": run.kilobytes}


def describe_images(seed: int, *, has_initial: bool, **links: str) -> Setup:
    """Return the setup of a run."""
    return Setup(links)


def compute_image_ratio(results: Results, links: Settings) -> float:
    """Return the total compression ratio of the image task."""
    return results.divide(["kilobytes"], _PLAIN, links)


def compute_loss_change(results: Results, links: Settings) -> float:
    """Return by what fraction the final loss exceeds the uncompressed one."""
    final = f"loss {_NUM_ROUNDS}"
    return results.average(final, **links) / results.average(final, **_PLAIN) - 1.0


def compute_delay(results: Results, links: Settings) -> float:
    """Return the most rounds by which the mean loss trails the uncompressed one."""
    plain, own = (
        [results.average(f"loss {i}", **x) for i in range(_NUM_ROUNDS + 1)]
        for x in (_PLAIN, links)
    )
    return max(0.0, *pretrained.rounds_behind(plain, own))


def tabulate_images(results: Results) -> str:
    """Return one row per preset."""
    rows = [
        (
            label,
            f"{results.average('loss 0', **links):.3f}",
            format_mean(results.select(f"loss {_NUM_ROUNDS}", **links), ".3f"),
            f"{compute_delay(results, links):.2f}",
            f"{compute_image_ratio(results, links):.0f}{TIMES}",
        )
        for label, links in _LINKS.items()
    ]
    headings = "Preset", "Initial loss", "Final loss", "Largest delay (rounds)"
    return format_table((*headings, "Total ratio"), rows)


def measure_example(seed: int, *, compressed: bool) -> Figures:
    """Return the example's megabytes, and its perplexity before and after training."""
    from .. import finetuning  # imports peft, which takes seconds

    config: dict[str, Any] = finetuning.load_config() | {"seed": seed}
    settings = finetuning.SETUPS["compressed" if compressed else "uncompressed"]
    up, down, first, *_, last = finetuning.train(config, settings)
    return {"up": up, "down": down, "first": math.exp(first), "last": math.exp(last)}


def describe_example(seed: int, *, compressed: bool) -> Setup:
    """Return the setup of a run."""
    return Setup({"moments": True} if compressed else {"uplink": "identity()"})


def tabulate_example(results: Results) -> str:
    """Return one row without compression, and one with it."""
    figures = "first", "last", "up", "down"
    rows = [
        (label, *(f"{results.average(x, compressed=flag):.1f}" for x in figures))
        for label, flag in (("uncompressed", False), ("defaults", True))
    ]
    headings = "Messages", "Initial perplexity", "Final perplexity"
    return format_table((*headings, "Uplink MB", "Downlink MB"), rows)


PRETRAINED = Benchmark(
    measure_images,
    [{**links, "seed": seed} for links in _LINKS.values() for seed in SEEDS[:3]],
    tabulate_images,
    describe=describe_images,
)
EXAMPLE = Benchmark(
    measure_example,
    pair_runs([{"seed": SEEDS[0]}]),
    tabulate_example,
    describe=describe_example,
)
