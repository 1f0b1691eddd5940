"""The advice of a report: the costliest arrays, and the lines that an app lacks."""

from collections.abc import Iterator, Mapping

from fl_lowrank.strategies.ledger import Entry, Purpose
from fl_lowrank.strategies.reporting.advice import (
    describe_small_model,
)
from fl_lowrank.strategies.reporting.evidence import is_due_to_dtypes
from fl_lowrank.strategies.reporting.formatting import format_size
from fl_lowrank.strategies.reporting.initial_cost import (
    NOTABLE_SHARE,
    InitialCost,
    estimate_initial_cost,
)

from ..judging.alternatives import (
    USEFUL_RATIO,
    list_lossless_directions,
    read_arguments,
)
from ..judging.effect import Effect
from ..judging.findings import collect_findings
from ..judging.measurements import Measurements
from ..record import PLAIN, RunRecord
from .costly_arrays import format_costly_arrays
from .layout import wrap_text

#: A lower compression ratio is explained by the costliest arrays.
_GOOD_RATIO = 10.0
#: Flower's own overhead exceeds messages of up to this size.
_TINY_BYTES = 2000


def list_next_steps(
    comparison: Measurements, effects: Mapping[str, Effect]
) -> Iterator[str]:
    """Yield the costliest arrays and the lines to add, for settings that do no harm."""
    findings = {x: collect_findings(comparison, x) for x in effects if x != PLAIN}
    names = [name for name, found in findings.items() if found and found.is_advisable]
    if not names or comparison.is_model_constant:
        return
    plain, run = comparison.list_pairs(names[0])[0]
    lossless = list_lossless_directions(comparison, names[0])
    if is_due_to_dtypes([row for row in run.arrays if row["direction"] == "up"]):
        lossless = []  # the costliest arrays explain more than the small model
    if lossless:
        model_bytes = max(call.bytes_down for call in plain.calls)
        text = describe_small_model(lossless, model_bytes)
        yield wrap_text(f"With {names[0]}: {text}.")
    if max(max(call.bytes_up, call.bytes_down) for call in plain.calls) <= _TINY_BYTES:
        size = format_size(_TINY_BYTES)
        yield f"No message exceeds {size}, so this app does not need compression."
        return
    # If only the initial model keeps the ratio low, its own advice says more.
    ratio = _predict_ratio(plain, run) or effects[names[0]].ratio
    if ratio < _GOOD_RATIO and not lossless:
        tried = (read_arguments(comparison, x)["preset"] for x in comparison.settings)
        table = format_costly_arrays(
            run,
            read_arguments(comparison, names[0]),
            may_compress_more=len(names) == len(findings) and "compact" not in tried,
        )
        if table:
            title = f"With {names[0]}, the ratio is below {_GOOD_RATIO:g}x."
            yield f"{title} Costliest arrays:\n{table}"
    if useful := [name for name in names if effects[name].ratio > USEFUL_RATIO]:
        yield "\n".join(_list_lines(plain, {n: comparison.settings[n] for n in useful}))
    elif len(names) == len(findings):
        yield "None of these settings saves much traffic in this app."
    for name in names:
        if lines := list(_advise_initial_model(name, *comparison.list_pairs(name)[0])):
            yield "\n".join(lines)
            break


def _list_lines(
    plain: RunRecord, settings: Mapping[str, Mapping[str, str]]
) -> Iterator[str]:
    """Yield the lines of code that the app lacks for each of the settings."""
    if not (plain.has_mod or plain.has_client_app):
        yield "Wrap the client, in client_fn or before start_client:"
        yield "  from fl_lowrank.clients import CompressedClient"
        yield "  client = CompressedClient(client)"
    elif not plain.has_mod:
        yield "Add to the client, as the first of its mods:"
        yield "  from fl_lowrank.clients import CompressionMod"
        yield "  app = ClientApp(..., mods=[CompressionMod()])"
    wrapper = "CompressedGrid" if plain.has_own_loop else "Compressed"
    target = "grid" if plain.has_own_loop else "strategy"
    if not plain.own_settings:
        choice = ", with one of these settings" if len(settings) > 1 else ""
        yield f"Add to the server{choice}:"
        yield f"  from fl_lowrank.strategies import {wrapper}"
    elif any(settings.values()):
        yield "The app compresses already. To choose a setting, write on the server:"
    for arguments in settings.values():
        if arguments:
            options = (
                f', {key}="{x}"' for key, x in arguments.items() if x != "default"
            )
            yield f"  {target} = {wrapper}({target}{''.join(options)})"


def _estimate_initial_cost(run: RunRecord) -> InitialCost:
    entries = []
    for call in run.calls:
        purpose: Purpose = "train" if call.kind.startswith("train") else "evaluate"
        key = call.round, str(call.client)
        entries.append(Entry(*key, "up", purpose, call.bytes_up, 0))
        if call.kind.startswith(purpose):  # other requests hold no model
            entries.append(Entry(*key, "down", purpose, call.bytes_down, 0))
    return estimate_initial_cost(entries, run.arrays)


def _predict_ratio(plain: RunRecord, run: RunRecord) -> float | None:
    """Return the ratio without the initial model; None if that model costs little."""
    cost = _estimate_initial_cost(run)
    total = run.count_bytes()
    if not NOTABLE_SHARE * total < cost.total < total:
        return None
    ratio: float = (plain.count_bytes() - cost.up) / (total - cost.total)
    return ratio


def _advise_initial_model(name: str, plain: RunRecord, run: RunRecord) -> Iterator[str]:
    """Yield the share of a costly initial model, and the lines that avoid it."""
    if (ratio := _predict_ratio(plain, run)) is None:
        return
    cost = _estimate_initial_cost(run)
    outlook = f"about {ratio:.0f}x"
    if _has_late_clients(run):
        outlook = f"at most {ratio:.0f}x, since clients that join late must catch up"
    yield wrap_text(
        f"With {name}, the initial model is {cost.total / run.count_bytes():.0%} of "
        f"the bytes.{_describe_later_rounds(plain, run)} If the server and the clients "
        "can each build or load that model, the following raises the total ratio to "
        f"{outlook}:"
    )
    for line in _list_initial_lines(run, is_legacy=run.is_legacy or cost.up > 0):
        yield f"  {line}"


def _list_initial_lines(run: RunRecord, *, is_legacy: bool) -> Iterator[str]:
    """Yield the code with which the server and the clients build the initial model.

    It calls the app's own code, which alone knows the arrays that are exchanged: a
    whole ``state_dict``, PEFT's adapters, or the weights of another framework.
    """
    kind = "NumPy arrays" if is_legacy else "ArrayRecord"
    yield f"# create_arrays() builds your model, and returns the {kind} that you send."
    yield "# Both ends need the same seed, and a sweep over seeds must vary it."
    yield "from fl_lowrank import build_initial_model"
    yield "def initial():"
    yield "    return build_initial_model(create_arrays, seed=0)"
    yield "# On the server:"
    if is_legacy:
        yield "from flwr.common import ndarrays_to_parameters"
        yield "strategy = FedAvg(initial_parameters=ndarrays_to_parameters(initial()))"
    else:
        yield "result = strategy.start(grid, initial(), num_rounds)"
    yield "# On the clients:"
    if run.has_client_app or any(row["reason"] == "secure" for row in run.arrays):
        yield "app = ClientApp(..., mods=[CompressionMod(initial_arrays=initial), ...])"
    else:
        yield "client = CompressedClient(client, initial_arrays=initial)"


def _has_late_clients(run: RunRecord) -> bool:
    """Return whether the first model of some client has been trained already."""
    calls = [x for x in run.calls if x.kind.startswith(("train", "evaluate"))]
    first = {x.client for x in calls if x.round == 1 and x.kind.startswith("train")}
    return any(call.client not in first for call in calls)


def _describe_later_rounds(plain: RunRecord, run: RunRecord) -> str:
    """Give the ratio after the round that refines the first clients' model, if any."""
    evaluates = any(x.round == 1 and x.kind.startswith("evaluate") for x in run.calls)
    last = 1 if evaluates else 2
    if min(plain.num_rounds, run.num_rounds) <= last:
        return ""
    ratio = plain.count_bytes(last) / run.count_bytes(last)
    return f" The later rounds, from round {last + 1} on, have a ratio of {ratio:.1f}x."
