"""Without faults, the app's methods are called as with plain Flower."""

from collections import defaultdict
from collections.abc import Iterator

from tests.generated.process import observe_app
from tests.generated.properties.compare import require
from tests.generated.record import Record


def _list_calls_by_client(record: Record) -> dict[int, list[tuple[str, dict]]]:
    """Return each client's calls in order, without the index of their jobs.

    That index follows the order of the nodes, which Flower leaves open.
    """
    calls = defaultdict(list)
    for client, method, config in record.app_calls:
        config = {key: x for key, x in config.items() if key != "job"}
        if "config" in config:  # a record of the Message API
            config["config"] = config["config"] | {"job": None}
        calls[client].append((method, config))
    return calls


def check_same_calls(record: Record) -> Iterator[str]:
    app = record.app
    if app.mishaps or app.resume_after:
        return
    found = _list_calls_by_client(record)
    expected = _list_calls_by_client(observe_app(app, compresses=False))
    require(found.keys() == expected.keys(), "other clients are called", "whole run")
    for client, calls in expected.items():
        where = f"client {client}: expected {calls}, found {found[client]}"
        require(found[client] == calls, "other calls", where)
        yield app.front_end
