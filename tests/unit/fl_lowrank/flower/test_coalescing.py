"""Tests for coalescing: messages round-trip exactly, and invalid ones are rejected."""

import base64
import json
import random
import re
import tracemalloc
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from hypothesis import given, settings
from hypothesis import strategies as st

from fl_lowrank.codecs.numbers import write_varint
from fl_lowrank.errors import WireError
from fl_lowrank.flower import coalescing
from fl_lowrank.flower.coalescing import (
    KEY,
    Shared,
    coalesce,
    is_coalesced,
    separate,
)
from fl_lowrank.wire.framing import seal
from tests.support.flower_objects import list_object_sizes, transmit
from tests.support.work import count_lines

GOLDEN = Path(__file__).with_name("coalesced.json")


def describe(content: RecordDict) -> list[Any]:
    """Describe a message as JSON data, so that equal descriptions mean equal bits."""
    return [
        [name, type(record).__name__, [[k, _value(v)] for k, v in record.items()]]
        for name, record in content.items()
    ]


def _value(value: Any) -> Any:
    match value:
        case Array():
            return [value.dtype, list(value.shape), value.stype, _value(value.data)]
        case bytes():
            return {"bytes": base64.b64encode(value).decode()}
        case list():
            return {"list": [_value(v) for v in value]}
    return {type(value).__name__: repr(value)}


def rebuild(description: list[Any]) -> RecordDict:
    """Invert `describe`."""

    def value(found: Any) -> Any:
        if isinstance(found, list):
            dtype, shape, stype, data = found
            return Array(dtype, tuple(shape), stype, value(data))
        ((kind, text),) = found.items()
        if kind == "bytes":
            return base64.b64decode(text)
        if kind == "list":
            return [value(v) for v in text]
        return {"bool": "True".__eq__, "str": _unquoted, "int": int, "float": float}[
            kind
        ](text)

    kinds = {kind.__name__: kind for kind in (ArrayRecord, ConfigRecord, MetricRecord)}
    return RecordDict(
        {
            name: kinds[k]({n: value(v) for n, v in rows})
            for name, k, rows in description
        }
    )


def _unquoted(text: str) -> str:
    return text[1:-1]


def array(*shape: int, dtype: str = "float32", seed: int = 0) -> Array:
    draws = np.random.default_rng(seed).standard_normal(shape)
    return Array(np.asarray(draws).astype(dtype))


def message(num_arrays: int = 3, *shape: int) -> RecordDict:
    arrays = {f"layer.{i}.weight": array(*shape, seed=i) for i in range(num_arrays)}
    return RecordDict(
        {
            "arrays": ArrayRecord(arrays),
            "config": ConfigRecord({"lr": 0.1, "fl-lowrank": b"request"}),
        }
    )


# --- round trips ---------------------------------------------------------------------

SCALARS = (
    st.booleans(),
    st.integers(-(2**63), 2**63 - 1),
    st.integers(0, 2**64 - 1),
    st.floats(),
    st.text(),
    st.binary(max_size=30),
)
NUMBERS = SCALARS[1:4]
NAMES = st.text(max_size=12) | st.sampled_from(["", ":", "0:", KEY, "\0", "й/ж", "a.b"])


def values(scalars: tuple[st.SearchStrategy[Any], ...]) -> st.SearchStrategy[Any]:
    return st.one_of(*scalars, *(st.lists(s, max_size=4) for s in scalars))


ARRAYS = st.one_of(
    st.builds(
        lambda shape, dtype, by_columns: Array(
            np.zeros(shape, dtype, order="F" if by_columns else "C")
        ),
        st.lists(st.integers(0, 3), max_size=4),
        st.sampled_from(["float32", "float16", "int64", "bool", "complex128", ">i2"]),
        st.booleans(),
    ),
    st.builds(
        lambda dtype, shape, stype, data: Array(dtype, tuple(shape), stype, data),
        st.text(max_size=9),
        st.lists(st.integers(0, 2**40), max_size=3),
        st.text(max_size=9),
        st.binary(max_size=300),
    ),
)
RECORDS = st.one_of(
    st.dictionaries(NAMES, ARRAYS, max_size=4).map(ArrayRecord),
    st.dictionaries(NAMES, values(SCALARS), max_size=4).map(ConfigRecord),
    st.dictionaries(NAMES, values(NUMBERS), max_size=4).map(MetricRecord),
)
MESSAGES = st.dictionaries(NAMES, RECORDS, max_size=5).map(RecordDict)


@given(MESSAGES)
def test_separate_inverts_coalesce(content: RecordDict) -> None:
    before = describe(content)
    sent = coalesce(content)
    assert is_coalesced(sent)
    assert describe(separate(transmit(sent))) == before == describe(content)


@pytest.mark.parametrize(
    ("shape", "num_arrays", "objects"),
    [
        pytest.param((), 1, 2, id="0-d"),
        ((100,), 122, 2),
        pytest.param((100,), 200, 3, id="many vectors"),
        ((500,), 122, 3),
        ((2000,), 122, 5),  # 1 MB: an ArrayRecord, an Array and one chunk of Flower
        ((20_000,), 60, 5),
        ((400_000,), 4, 6),
        ((1_100_000,), 3, 9),  # 4.4 MB per array: not packed
    ],
)
def test_a_message_has_few_objects(
    shape: tuple[int, ...], num_arrays: int, objects: int
) -> None:
    content = message(num_arrays, *shape)
    sent = coalesce(content)
    assert len(list_object_sizes(sent)) == objects
    assert describe(separate(transmit(sent))) == describe(content)


def test_names_that_protobuf_cannot_encode_round_trip() -> None:
    """Flower itself sends the names of records and arrays in JSON."""
    arrays = ArrayRecord({"\ud800": array(2)})
    content = RecordDict({"\udfff": arrays, "m": MetricRecord({"x": 1})})
    assert describe(separate(transmit(coalesce(content)))) == describe(content)


def test_shared_arrays_are_packed_once() -> None:
    model = message(10, 10_000).array_records["arrays"]
    shared: Shared = {}
    first, second = (
        coalesce(RecordDict({"arrays": model, "c": ConfigRecord({"id": i})}), shared)
        for i in range(2)
    )
    assert first["0"] is second["0"]
    assert first[KEY] != second[KEY]
    assert separate(second)["c"] == {"id": 1}


def test_overlong_names_are_not_packed() -> None:
    name = "x" * (1 << 20)
    content = RecordDict({"a": ArrayRecord({name: array(2)})})
    sent = coalesce(content)
    assert sent["0"] is content["a"]
    assert describe(separate(sent)) == describe(content)
    content = RecordDict({name: MetricRecord()})
    assert coalesce(content) is content


def test_many_small_arrays_have_little_overhead() -> None:
    content = message(400, 675)
    numbers = 400 * 675 * 4
    sent = coalesce(content)
    size = sum(record.count_bytes() for record in sent.values())
    assert numbers < size < 1.005 * numbers
    assert content["arrays"].count_bytes() > 1.05 * numbers


# --- corrupted and forged messages ---------------------------------------------------


def corrupt(data: bytes, rng: random.Random) -> bytes:
    corrupted = bytearray(data)
    match rng.randrange(4):
        case 0:
            del corrupted[rng.randrange(len(corrupted)) :]
        case 1:
            corrupted += rng.randbytes(rng.randint(1, 9))
        case _:
            corrupted[rng.randrange(len(corrupted))] ^= 1 << rng.randrange(8)
    return bytes(corrupted)


@given(st.dictionaries(NAMES, ARRAYS, max_size=4).map(ArrayRecord), st.integers(0))
def test_corrupted_arrays_are_rejected(record: ArrayRecord, seed: int) -> None:
    data = coalescing.pack(record)
    assert data is not None
    with pytest.raises(WireError):
        coalescing.unpack(corrupt(data, random.Random(seed)))


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=6),
)


def forge_arrays(description: Any, headers: bytes = b"", numbers: bytes = b"") -> bytes:
    """Build packed arrays from arbitrary parts, with a valid checksum."""
    text = (
        description
        if isinstance(description, bytes)
        else json.dumps(description).encode()
    )
    parts = zlib.compress(text), zlib.compress(headers)
    return seal(*(x for p in parts for x in (write_varint(len(p)), p)), numbers)


@settings(max_examples=200)
@given(JSON, st.binary(max_size=200), st.binary(max_size=9))
def test_forged_arrays_are_rejected_or_consistent(
    description: Any, headers: bytes, numbers: bytes
) -> None:
    for rows in (
        description,
        [["name", "float32", [2], "x", description]],
        [[description] * 4 + [0]],
    ):
        try:
            found = coalescing.unpack(forge_arrays(rows, headers, numbers))
        except WireError:
            continue
        assert sum(len(a.data) for a in found.values()) == len(headers) + len(numbers)


def test_tied_option_packs_equal_arrays_once() -> None:
    numbers = np.random.default_rng(0).normal(size=1000).astype(np.float32)
    arrays = {"a": numbers, "b": numbers + 1.0, "c": numbers.copy()}
    record = ArrayRecord({name: Array(x) for name, x in arrays.items()})
    twice, once = coalescing.pack(record), coalescing.pack(record, tied=True)
    assert twice is not None
    assert once is not None
    assert len(once) < len(twice) - 3900
    for data in (once, twice):
        found = coalescing.unpack(data)
        assert {name: found[name].data for name in found} == {
            name: record[name].data for name in record
        }


@pytest.mark.parametrize(
    ("description", "reason"),
    [
        pytest.param(
            [["w", "f", [], "s", 1]] * 2, "two arrays 'w'", id="repeated name"
        ),
        pytest.param([["w", "f", [], "s", -1]], "without a size", id="negative size"),
        ([["w", "f", [], "s", True]], "without a size"),
        pytest.param([["w", "f", [], "s", 1 << 62]], "truncated", id="huge size"),
        ([["w", "f", ["1"], "s", 2]], "Invalid arguments"),
        pytest.param([["w", "f", [], "s", 1]], "at most 1 bytes", id="too many bytes"),
        ([["w", "f", 2]], "not enough values"),
        ([["w", "f", [], "s", 2], ["v", "u"]], "KeyError('u')"),
        ([[]], "not enough values"),
        (5, "expected a list of lists"),
        pytest.param(b"[" * 100_000, "nested too deeply", id="deep nesting"),
        (b" " * (1 << 26), "at most 1048576 bytes"),
    ],
)
def test_forged_descriptions_are_rejected_quickly(
    description: Any, reason: str
) -> None:
    message = forge_arrays(description, b"ab")
    with count_lines() as work, pytest.raises(WireError, match=re.escape(reason)):
        coalescing.unpack(message)
    assert work.lines < 10_000  # a tenth of the shorter of the two long descriptions


def forge_message(change: Any) -> RecordDict:
    """Apply ``change`` to a valid coalesced message."""
    content = transmit(coalesce(message(3, 10_000)))
    change(content)
    return content


def _set_record_list(rows: Any) -> Any:
    return lambda m: m[KEY].update({KEY: json.dumps(rows)})


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda m: m.update({KEY: MetricRecord()}), "KeyError('fl-lowrank/coal"),
        (lambda m: m[KEY].update({KEY: 5}), "'int'"),
        (lambda m: m[KEY].update({KEY: "x"}), "JSONDecodeError"),
        (lambda m: m[KEY].update({KEY: " " * (1 << 23)}), "8388608 characters"),
        (lambda m: m[KEY].update({"1:lr": 0.1, "7:more": 5}), "1 records that"),
        (lambda m: m[KEY].update({"more": 5}), "1 records that"),
        (lambda m: m.update({"7": MetricRecord()}), "1 records that"),
        (lambda m: m.update({"0": MetricRecord()}), "not enough values"),
        (lambda m: m.update({"0": MetricRecord({"": 5})}), "arrays of type int"),
        (lambda m: m.update({"0": ConfigRecord({"": b"FL"})}), "found 2 bytes"),
        (lambda m: m["0"].update({"more": b""}), "too many values"),
        (lambda m: m.__delitem__("0"), "KeyError('0')"),
        (_set_record_list([["arrays", "p"], ["arrays", "c"]]), "two records 'arrays'"),
        (_set_record_list([["arrays", "p"], [5, "c"]]), "Expected `str`"),
        (_set_record_list([["arrays", "p"], [[], "c"]]), "unhashable"),
        (_set_record_list([["arrays", "p"], ["config", "m"]]), "Not all values"),
        (_set_record_list([["arrays", "p"], ["config", "x"]]), "KeyError('x')"),
        (_set_record_list([["arrays", "p"], ["config"]]), "not enough values"),
        (_set_record_list([["arrays", "a"], ["config", "c"]]), "KeyError('a')"),
        (_set_record_list({"arrays": "p"}), "expected a list of lists"),
    ],
)
def test_forged_messages_are_rejected(change: Any, reason: str) -> None:
    with pytest.raises(WireError, match=re.escape(reason)):
        separate(forge_message(change))


@pytest.mark.parametrize(
    ("description", "headers"),
    [
        (b" " * (1 << 27), b""),
        (b"[[%s0]]" % (b"{}," * 349_000), b""),
        ([["w", "f", [], "s", 1 << 40]], b""),
        ([["w", "f", [], "s", 128]] * 30_000, b"x" * (1 << 27)),
    ],
)
def test_huge_declared_sizes_allocate_little_memory(
    description: Any, headers: bytes
) -> None:
    own = ConfigRecord({KEY: '[["a","p"]]', "0:": forge_arrays(description, headers)})
    tracemalloc.start()
    try:
        with pytest.raises(WireError):
            separate(RecordDict({KEY: own}))
        assert tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()


# --- backward compatibility ----------------------------------------------------------


def write_golden() -> None:
    """Write a small golden message that contains every way of packing arrays."""
    content = RecordDict(
        {
            "small": ArrayRecord({"0-d": array(), "w/й": array(2, 3, dtype="int64")}),
            "shared": ArrayRecord({"w": array(40), "empty": array(0, 3)}),
            "large": ArrayRecord({"v": array(60), "w": array(60)}),
            "as it is": ArrayRecord({"w": array(200)}),
            "config": ConfigRecord(
                {
                    "a": 1,
                    "b": 0.1,
                    "c": True,
                    "d": "x",
                    "e": b"y",
                    "f": [],
                    "g": [2**63],
                }
            ),
            "metrics": MetricRecord({"loss": [0.5, float("nan")], "n": 3}),
            "": MetricRecord(),
        }
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(coalescing, "SMALL", 250)
        patch.setattr(coalescing, "LARGE", 450)
        found = {"coalesced": coalesce(content), "separated": content}
    text = json.dumps({k: describe(v) for k, v in found.items()}, indent=1)
    GOLDEN.write_text(text + "\n", "utf-8")


def test_golden_message_stays_readable() -> None:
    golden = json.loads(GOLDEN.read_text("utf-8"))
    coalesced = rebuild(golden["coalesced"])
    kinds = {name: type(record).__name__ for name, record in coalesced.items()}
    assert kinds == {
        KEY: "ConfigRecord",
        "1": "ConfigRecord",
        "2": "ArrayRecord",
        "3": "ArrayRecord",
    }
    assert describe(separate(coalesced)) == golden["separated"]


if __name__ == "__main__" and not GOLDEN.exists():
    write_golden()
