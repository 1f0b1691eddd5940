"""Ways in which a client can make its reply invalid."""

import dataclasses
import random
from collections.abc import Callable

import torch
from flwr.app import (
    Array,
    ArrayRecord,
    Message,
)

from fl_lowrank import ModelCodec, rng
from fl_lowrank.codecs.numbers import write_varint
from fl_lowrank.wire.framing import seal
from fl_lowrank.wire.requests import REQUEST_KEY, STYPE, Reply
from tests.support.forged_messages import (
    DENSE,
    SEEDED,
    body_of,
    integers,
    raw,
)
from tests.support.small_runs import (
    DIM,
)

Change = Callable[[Message], object]


def data_of(reply: Message) -> bytes:
    return reply.content["arrays"][REQUEST_KEY].data


def put(reply: Message, data: bytes, stype: str = STYPE) -> None:
    array = Array(dtype="uint8", shape=(len(data),), stype=stype, data=data)
    reply.content["arrays"] = ArrayRecord({REQUEST_KEY: array})


def on_bytes(change: Callable[[bytes], bytes]) -> Change:
    return lambda reply: put(reply, change(data_of(reply)))


def on_reply(change: Callable[[Reply], Reply]) -> Change:
    return on_bytes(lambda data: change(Reply.unpack(data)).pack())


def with_lossy(data: bytes) -> Change:
    return on_reply(lambda reply: dataclasses.replace(reply, lossy=data))


def flip_last(data: bytes) -> bytes:
    return data[:-1] + bytes([data[-1] ^ 1])


def encoded(**arrays: torch.Tensor) -> bytes:
    return ModelCodec("*: identity()").encode(arrays, {}, rng.stream(0))[0]


def forged(*body: bytes) -> bytes:
    """Build an encoded update of one tensor from raw bytes."""
    return seal(write_varint(1), write_varint(0), *body)


NOISE = random.Random(0).randbytes(500)
W = torch.ones(DIM)
ATTACKS: dict[str, tuple[Change, str]] = {
    "random bytes": (on_bytes(lambda _: NOISE), "was it sent by fl-lowrank?"),
    "nothing": (on_bytes(lambda _: b""), "was it sent by fl-lowrank?"),
    "random payload": (with_lossy(NOISE), ""),
    "cut in the head": (on_bytes(lambda b: b[:30]), ""),
    "cut in the payload": (on_bytes(lambda b: b[:150]), "truncated"),
    "cut at the end": (on_bytes(lambda b: b[:-1]), ""),
    "a byte more": (on_bytes(lambda b: b + b"\0"), ""),
    "a flipped bit": (on_bytes(flip_last), ""),
    "a megabyte of zeros": (with_lossy(bytes(1 << 20)), ""),
    "another model": (with_lossy(encoded(v=W, w=W)), "must use the same model"),
    "another shape": (with_lossy(encoded(w=torch.ones(DIM + 1))), "'w'"),
    "another dtype": (with_lossy(encoded(w=W.double())), "'w'"),
    "a huge update": (with_lossy(encoded(w=1e30 * W)), "the norm of its update is"),
    "a long update": (with_lossy(encoded(w=1e8 * W)), "more than"),
    "NaN": (
        with_lossy(forged(body_of((DIM,), DENSE, raw(*[float("nan")] * DIM)))),
        "tensor 'w': ",
    ),
    "infinity": (
        with_lossy(forged(body_of((DIM,), DENSE, raw(*[float("inf")] * DIM)))),
        "tensor 'w': ",
    ),
    "10^12 entries": (
        with_lossy(forged(body_of((10**12,), SEEDED, integers(1), raw(1.0)))),
        "tensor 'w': ",
    ),
    "2^62 numbers": (
        with_lossy(forged(body_of((DIM,), DENSE, b"\0" + write_varint(2**62)))),
        "tensor 'w': ",
    ),
    "another version": (on_bytes(lambda b: b[:2] + b"\x09" + b[3:]), "version"),
    "another training": (
        on_reply(lambda r: dataclasses.replace(r, run_id=bytes(16))),
        "belongs to another run",
    ),
    "another ticket": (
        on_reply(lambda r: dataclasses.replace(r, request_id=(r.request_id[0], 2**40))),
        "late or repeated",
    ),
    "another type": (
        lambda reply: put(reply, data_of(reply), "numpy.ndarray"),
        "expected one array of type fl-lowrank/1",
    ),
    "many arrays": (
        lambda r: r.content.update({"more": r.content["arrays"].copy()}),
        "found 2 arrays",
    ),
    "an empty record more": (
        lambda r: r.content.update({"aaa": ArrayRecord({})}),
        "in 2 records",
    ),
    "a record of another name": (
        lambda r: r.content.update({"foo": r.content.pop("arrays")}),
        "differ from those of most replies",
    ),
    "no arrays": (lambda r: r.content.pop("arrays"), "found 0 arrays"),
    "1e300 examples": (
        lambda r: r.content["metrics"].update({"num-examples": 1e300}),
        "'num-examples' in [0, 1e+12]",
    ),
    "NaN examples": (
        lambda r: r.content["metrics"].update({"num-examples": float("nan")}),
        "'num-examples' in [0, 1e+12]",
    ),
}
