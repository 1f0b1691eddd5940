"""RAM and CPU time with large models: runs of `benchmarks.whole_model`."""

from functools import partial
from statistics import fmean

from ..tasks.large_models import parse_model
from .results import Benchmark, Figures, Results, format_table, pair_runs

GPT2 = "openai-community/gpt2"
#: The label and the number of clients, by model.
_MODELS = {GPT2: ("GPT-2, 124 million", 2), "40": ("synthetic, 42 million", 8)}
_NUM_ROUNDS = 3


def measure(model: str, clients: int, *, compressed: bool) -> Figures:
    """Return the peak RAM in models, and the mean CPU time and bytes of a round."""
    from .. import whole_model  # needs a module that Windows lacks

    mode = "compressed" if compressed else "plain"
    setup = whole_model.Setup(parse_model(model), mode, clients, _NUM_ROUNDS)
    size, rounds = whole_model.measure(setup)
    return {
        "server_ram": max(found.server_bytes for found in rounds) / size,
        "client_ram": max(found.client_bytes for found in rounds) / size,
        "server_seconds": fmean(found.server_seconds for found in rounds),
        "client_seconds": fmean(found.client_seconds for found in rounds),
        "up": fmean(found.bytes_up for found in rounds),
        "down": fmean(found.bytes_down for found in rounds),
        **{f"up_{i}": found.bytes_up for i, found in enumerate(rounds, 1)},
        **{f"down_{i}": found.bytes_down for i, found in enumerate(rounds, 1)},
    }


def compute_break_even(results: Results, model: str) -> float:
    """Return a model's break-even speed in Mbit/s."""
    return results.compute_break_even("server_seconds", "client_seconds", model=model)


def _format_figures(results: Results, model: str, *, compressed: bool) -> list[str]:
    get = partial(results.average, model=model, compressed=compressed)
    return [
        *(f"{get(f'{end}_ram'):.1f}" for end in ("server", "client")),
        *(f"{get(f'{end}_seconds'):.0f} s" for end in ("server", "client")),
        ", ".join(f"{get(f'up_{i + 1}') / 1e6:.0f}" for i in range(_NUM_ROUNDS)),
        ", ".join(f"{get(f'down_{i + 1}') / 1e6:.0f}" for i in range(_NUM_ROUNDS)),
        f"{compute_break_even(results, model):.0f} Mbit/s" if compressed else "",
    ]


def tabulate(results: Results) -> str:
    """Return two rows per model."""
    rows = []
    for model, (label, clients) in _MODELS.items():
        for flag in (False, True):
            labels = ("", "", "defaults") if flag else (label, clients, "plain Flower")
            rows.append((*labels, *_format_figures(results, model, compressed=flag)))
    headings = (
        *("Model and parameters", "Clients", "Messages", "Server RAM", "Client RAM"),
        *("Server CPU time", "Client CPU time", "Uplink MB by round"),
        *("Downlink MB by round", "Break-even speed"),
    )
    return format_table(headings, rows)


RAM = Benchmark(
    measure,
    pair_runs({"model": model, "clients": n} for model, (_, n) in _MODELS.items()),
    tabulate,
)
