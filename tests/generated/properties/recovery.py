"""Recovery: an app's own troubles end no run, and cost neither results nor savings.

The run is compared with plain Flower's under the same troubles, and with a compressed
run without any.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from tests.generated.app import App
from tests.generated.behaviors import Model, create_model
from tests.generated.process import observe_app
from tests.generated.properties.compare import FRAMING_BYTES, require
from tests.generated.properties.restarts import SIZE_SLACK
from tests.generated.properties.targets import compute_distance
from tests.generated.record import Record

#: The rounds at the end of a run whose bytes are compared.
_LAST_ROUNDS = 3
#: A run has recovered if its squared distance to the healthy one is at most this
#: fraction of the squared distance that training has covered.
_MAX_DISTANCE = 0.25


def check_recovery(app: App) -> Iterator[str]:
    with np.errstate(all="ignore"):  # Flower's strategies overflow on huge updates
        try:
            plain = observe_app(app, compresses=False)
        except ZeroDivisionError:
            yield "plain Flower fails"  # no reply of a round has examples
            return
        record = observe_app(app)
        require(not record.leftovers, "the run leaves something", record.leftovers)
        last, wanted = max(record.models), max(plain.models)
        require(last == wanted, "the run ends early", f"round {last} of {wanted}")
        yield "finished"

        healthy = observe_app(replace(app, mishaps=()))
        goal = _get_last_model(healthy)
        limit = _MAX_DISTANCE * compute_distance(goal, create_model(app))
        found, expected = (
            compute_distance(goal, _get_last_model(run)) for run in (record, plain)
        )
    # A server optimizer or a shared vector may remember a huge update for long.
    if expected <= limit and not app.is_stateful:
        where = f"{found:.3g} instead of {expected:.3g}"
        require(found <= expected + limit, "the model does not recover", where)
        yield "model"
    if found <= limit:
        yield from _check_savings(record, healthy)


def _get_last_model(record: Record) -> Model:
    return record.models[max(record.models)]


def _measure_last_messages(record: Record, direction: str) -> float:
    """Return the mean size of the messages with which the last rounds have trained."""
    first = record.app.num_rounds - _LAST_ROUNDS
    transfers = (
        t for t in record.transfers if t.round > first and t.purpose == "train"
    )
    return float(np.mean([t.num_bytes for t in transfers if t.direction == direction]))


def _check_savings(record: Record, healthy: Record) -> Iterator[str]:
    for link in ("down", "up"):
        found, usual = (_measure_last_messages(run, link) for run in (record, healthy))
        is_small = found <= SIZE_SLACK * usual + FRAMING_BYTES
        where = f"{found:.0f} bytes instead of {usual:.0f}"
        require(is_small, f"the {link}link does not recover", where)
        yield "savings"
