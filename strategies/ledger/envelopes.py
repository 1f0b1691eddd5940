"""Estimates what a message takes beside its arrays and the app's values.

That is the metadata, the names and headers of arrays, and the request of fl-lowrank.
Next to a compressed model these few hundred bytes matter, so a ratio without them would
be higher than the one that ``fl-lowrank compare`` measures on serialized messages.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Literal

from flwr.app import ArrayRecord, RecordDict

from fl_lowrank.flower.coalescing import NPY_HEADER_BYTES
from fl_lowrank.flower.socket_bytes import estimate_plain_overhead
from fl_lowrank.wire.requests import REQUEST_KEY

from .value_sizes import measure_value

#: Bytes that are not counted elsewhere. ``"up"`` and ``"down"`` belong to the messages
#: that were sent, and ``"plain up"`` and ``"plain down"`` to those of plain Flower.
#: ``"network up"`` and ``"network down"`` are the traffic of messages without an entry
#: in the ledger, and ``"plain network"`` is plain Flower's overhead in both directions.
type Envelopes = Counter[str]

# The sizes in Flower's protobuf messages, as measured with Flower 1.41.
_METADATA = {"down": 110, "up": 125}
_RECORD = 8
_VALUE = 6
_ARRAY = 40  # its dtype, shape and serialization type

#: A registration's request and answer, which plain Flower does not need.
REGISTRATION: Envelopes = Counter(
    {"down": 240, "up": 210, "network up": 9300, "network down": 2700}
)
#: What a call of the legacy API adds, such as the status of its result.
LEGACY_CALL: Envelopes = Counter(
    {"down": 30, "up": 110, "plain down": 30, "plain up": 110}
)


def estimate_envelopes(
    content: RecordDict,
    direction: Literal["up", "down"],
    plain_sizes: Mapping[str, int] | None,
) -> Envelopes:
    """Return the bytes of one message.

    ``plain_sizes`` are those of the arrays that plain Flower would send instead. None
    means that plain Flower would not send the message at all.
    """
    common = _METADATA[direction]
    own = 0
    for name, record in content.items():
        common += _RECORD + len(name)
        if isinstance(record, ArrayRecord):
            own += sum(_ARRAY + len(key) for key in record)
            continue
        for key, value in record.items():
            if key.startswith(REQUEST_KEY):
                own += _VALUE + len(key) + measure_value(value)
            else:
                common += _VALUE
    envelopes: Envelopes = Counter({direction: common + own})
    if plain_sizes is not None:
        arrays = sum(_ARRAY + NPY_HEADER_BYTES + len(name) for name in plain_sizes)
        envelopes[f"plain {direction}"] = common + arrays
        envelopes["plain network"] = estimate_plain_overhead(
            plain_sizes, len(content), direction
        )
    return envelopes
