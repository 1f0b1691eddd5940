"""True ledger: it agrees with an independent count at the transport."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from tests.generated.properties.compare import require
from tests.generated.record import Record, read_index

_KEYS = {
    ("up", "train"): "bytes_up",
    ("up", "late"): "bytes_up_evaluate",
    ("down", "train"): "bytes_down",
    ("down", "evaluate"): "bytes_down_evaluate",
}


def _count_rounds(record: Record) -> dict[int, Counter[str]]:
    rounds = defaultdict[int, Counter[str]](Counter)
    for transfer in record.transfers:
        counts = rounds[transfer.round]
        counts[_KEYS[transfer.direction, transfer.purpose]] += transfer.num_bytes
        if transfer.purpose != "late":
            counts[f"bytes_{transfer.direction}_dense"] += transfer.dense_bytes
    for call in record.trainings:
        rounds[call.round]["num_replies"] += call.has_arrived
        rounds[call.round]["dropped"] += call.has_arrived and call.decoded is None
    return rounds


def check_ledger(record: Record) -> Iterator[str]:
    app, counted = record.app, _count_rounds(record)
    reported = {row["round"]: row for row in record.ledger.rounds()}
    keys = [*_KEYS.values(), "num_replies", "dropped"]
    # The uncompressed size of text includes a header, and masks keep their own dtype.
    is_masked = any("masked" in (spec.behavior, spec.other) for spec in app.arrays)
    for row in record.ledger.arrays():  # any very large change is taken for a mask
        if row["reason"] == "reshaped":
            spec = app.arrays[read_index(row["array"])]
            is_masked |= spec.is_float and spec.role != "flattened"
    for index in app.select_arrays("statistic"):  # their reason does not show a mask
        is_masked |= app.arrays[index].is_float and any(
            call.decoded[index].dtype != call.received[index].dtype
            for call in record.trainings
            if index in (call.decoded or ()) and index in call.received
        )
    # In a legacy list, bytes that become floats keep the other floats from narrowing.
    has_bytes = app.front_end == "legacy" and "uint8" in (s.dtype for s in app.arrays)
    if not (app.select_arrays("text") or is_masked or has_bytes):
        keys += ["bytes_up_dense", "bytes_down_dense"]
    numbers = sorted(counted.keys() | reported.keys())
    periods = [[number] for number in numbers]
    if app.front_end == "FedBuff":
        # Its jobs span versions, and it drops the replies after the last version.
        periods, keys = [numbers], [key for key in keys if key != "dropped"]
    for numbers in periods:
        for key in keys:
            found = sum(reported.get(number, {}).get(key, 0) for number in numbers)
            expected = sum(counted[number][key] for number in numbers)
            where = f"rounds {numbers}: {found} instead of {expected}"
            require(found == expected, f"wrong {key}", where)
        yield "round"
    for direction in ("up", "down"):
        rows = [row for row in record.ledger.arrays() if row["direction"] == direction]
        total = sum(t.num_bytes for t in record.transfers if t.direction == direction)
        is_split = all(row["bytes"] >= 0 for row in rows)
        require(is_split, "the arrays have more bytes than the messages", direction)
        require(sum(row["bytes"] for row in rows) == total, "wrong rows", direction)
        yield "rows of arrays"
