"""Cut messages have small objects, and arrive bit for bit."""

import copy
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, RecordDict

from fl_lowrank.flower import internals
from fl_lowrank.flower.chunks import CHUNK_VARIABLE, compute_chunk_size, cut_into_chunks
from fl_lowrank.flower.coalescing import coalesce, separate
from fl_lowrank.tools.testing.transport import become_server
from tests.support.flower_objects import (
    HEADER_BYTES,
    count_uploaded_bytes,
    list_object_sizes,
    transmit,
    walk_objects,
)
from tests.support.missing_names import expect_one_warning

KIB, MIB = 1 << 10, 1 << 20


def draw_array(size, seed=0):
    return Array("uint8", (size,), "bytes", np.random.default_rng(seed).bytes(size))


def record_of(*arrays):
    """Return a record of these very arrays, which the constructor would copy."""
    record = ArrayRecord()
    for i, array in enumerate(arrays):
        record[str(i)] = array
    return record


def create_message(*records):
    become_server(1)
    return Message(RecordDict({f"r{i}": x for i, x in enumerate(records)}), 7, "train")


def find_largest(obj):
    """Return the bytes of the largest object, rounded down to whole KiB."""
    return max(list_object_sizes(obj)) // KIB * KIB


@pytest.mark.parametrize(
    ("total", "expected"),
    [
        (0, 256 * KIB),
        (16 * MIB, 256 * KIB),
        (32 * MIB, 512 * KIB),
        (32 * MIB + 200, 512 * KIB),
        (320 * MIB, 5 * MIB),
        (3200 * MIB, 5 * MIB),
    ],
)
def test_a_chunk_has_a_64th_of_the_message_within_limits(total, expected):
    assert compute_chunk_size(total) == expected


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        pytest.param([256 * KIB + 1], 256 * KIB, id="just above"),
        pytest.param([0, 10, MIB], 256 * KIB, id="mixed"),
        pytest.param([8 * MIB] * 4, 512 * KIB, id="records add up"),
    ],
)
def test_a_cut_message_arrives_unchanged(sizes, expected):
    records = [record_of(draw_array(size, i)) for i, size in enumerate(sizes)]
    message = create_message(ConfigRecord({"lr": 0.1}), *records)
    (cut,) = cut_into_chunks([message])
    assert find_largest(cut) == expected
    assert cut.metadata is message.metadata
    assert list(cut.content) == list(message.content)
    assert transmit(cut.content) == message.content


def test_repeated_chunks_arrive():
    message = create_message(ArrayRecord([np.zeros(300_000, np.float32)]))
    (cut,) = cut_into_chunks([message])
    assert transmit(cut.content) == message.content


def test_the_original_is_untouched_and_its_bytes_are_not_copied():
    array = draw_array(MIB)
    record = record_of(array)
    message = create_message(record)
    before = message.object_id, list_object_sizes(message)  # fills Flower's caches
    (cut,) = cut_into_chunks([message])
    assert cut.content["r0"]["0"].data is array.data
    assert cut.object_id != message.object_id
    assert (message.object_id, list_object_sizes(message)) == before
    assert message.content["r0"] is record
    assert record["0"] is array


def test_messages_without_a_large_chunk_are_not_copied():
    small = create_message(record_of(draw_array(256 * KIB)))
    error = Message(Error(0, "failed"), reply_to=small)
    (cut,) = cut_into_chunks([create_message(record_of(draw_array(MIB)))])
    messages = [small, error, cut]
    assert list(map(id, cut_into_chunks(iter(messages)))) == list(map(id, messages))


@pytest.mark.parametrize(
    "own_size", [pytest.param(10, id="small"), pytest.param(20 * MIB, id="large")]
)
def test_an_array_that_clients_share_is_uploaded_once(own_size):
    """With a large array of its own, a message would choose larger chunks."""
    shared, own = draw_array(MIB), record_of(draw_array(own_size, 1))
    first, second = cut_into_chunks(
        [
            create_message(record_of(shared), own),
            create_message(ArrayRecord({"copied by Flower": shared})),
        ]
    )
    assert count_uploaded_bytes(first, second) < MIB + own_size + 20 * HEADER_BYTES
    assert find_largest(second) == 256 * KIB


def test_separate_calls_with_nearly_equal_messages_share_their_chunks():
    """The legacy API sends each client's message in a thread, with its own header."""
    shared = draw_array(20 * MIB)
    messages = [create_message(record_of(draw_array(n), shared)) for n in (100, 300)]
    cut = [cut_into_chunks([message])[0] for message in messages]
    assert count_uploaded_bytes(*cut) < 21 * MIB


def test_threads_send_other_sizes():
    """Assigning Flower's chunk size for each message would corrupt one of these."""
    sizes = 24_000_000, 36_000_000
    barrier = Barrier(len(sizes))

    def send(size):
        message = create_message(record_of(draw_array(size)))
        barrier.wait()
        (cut,) = cut_into_chunks([message])
        assert 0.98 * size / 64 < find_largest(cut) <= size / 64
        return transmit(cut.content) == message.content

    with ThreadPoolExecutor(len(sizes)) as threads:
        assert all(threads.map(send, sizes))
    assert len(draw_array(6 * MIB).children) == 2  # Flower's own size is unchanged


@pytest.mark.parametrize(
    "duplicate", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))]
)
def test_an_outer_mod_can_copy_and_change_a_cut_reply(duplicate):
    (cut,) = cut_into_chunks([create_message(record_of(draw_array(300 * KIB)))])
    array = duplicate(cut.content["r0"]["0"])
    assert find_largest(array) == 256 * KIB
    assert transmit(array) == cut.content["r0"]["0"]
    array.data = b"other"
    assert transmit(array).data == b"other"


def test_many_small_records_do_not_add_up_in_one_object():
    content = create_message(
        *(record_of(draw_array(60 * KIB, i)) for i in range(12))
    ).content
    sent = coalesce(content)
    assert 240 * KIB < max(list_object_sizes(sent)) < 256 * KIB + HEADER_BYTES
    assert separate(transmit(sent)) == content


def find_largest_config(size):
    sent = coalesce(create_message(record_of(draw_array(size))).content)
    return max(find_largest(x) for x in walk_objects(sent) if type(x) is ConfigRecord)


@pytest.mark.parametrize(
    ("value", "limit"),
    [
        pytest.param(None, 256 * KIB, id="unset"),
        pytest.param(32 * KIB, 32 * KIB, id="small"),
        pytest.param(MIB, MIB, id="larger"),
        pytest.param(5 * MIB, 4 * MIB, id="Flower's default"),
    ],
)
def test_flowers_variable_limits_the_arrays_in_a_config(value, limit, monkeypatch):
    if value is not None:
        monkeypatch.setenv(CHUNK_VARIABLE, str(value))
    assert find_largest_config(limit - KIB) == limit - KIB
    assert find_largest_config(limit) == 0  # packing adds a few bytes


def test_an_array_below_the_users_chunk_size_is_not_cut(monkeypatch):
    monkeypatch.setenv(CHUNK_VARIABLE, str(5 * MIB))
    message = create_message(record_of(draw_array(MIB)))
    assert cut_into_chunks([message])[0] is message


@pytest.mark.parametrize("size", [32 * KIB, 300 * KIB])
def test_a_chunk_size_that_is_set_after_flowers_import_applies(size, monkeypatch):
    monkeypatch.setenv(CHUNK_VARIABLE, str(size))
    message = create_message(record_of(draw_array(100 * KIB), draw_array(400 * KIB, 1)))
    (cut,) = cut_into_chunks([message])
    assert find_largest(cut) == size
    assert transmit(cut.content) == message.content


@pytest.mark.parametrize("text", ["", "0", "-4096", "128k"])
def test_an_invalid_chunk_size_is_ignored_with_one_warning(text, monkeypatch, caplog):
    monkeypatch.setenv(CHUNK_VARIABLE, text)
    message = create_message(record_of(draw_array(300 * KIB)))
    for _ in range(2):
        (cut,) = cut_into_chunks([message])
        assert find_largest(cut) == 256 * KIB
    assert caplog.text.count(f"{CHUNK_VARIABLE}, found {text!r}") == 1


def test_a_reply_is_cut_like_a_request():
    request = create_message(record_of(draw_array(300 * KIB)))
    internals.set_metadata(request, message_id="request")
    reply = Message(request.content, reply_to=request)
    assert list(map(find_largest, cut_into_chunks([request, reply]))) == [256 * KIB] * 2


@pytest.mark.parametrize("name", ["ArrayChunk", "_former_cache"])
def test_without_flowers_private_names_messages_keep_their_form(name, monkeypatch):
    if name == "ArrayChunk":
        monkeypatch.setitem(sys.modules, internals.PRIVATE_NAMES[name].module, None)
    else:
        monkeypatch.setattr(internals, "_CHUNK_CACHE", name)
    message = create_message(record_of(draw_array(MIB)))
    with expect_one_warning(name if name == "ArrayChunk" else "Array._chunks"):
        assert cut_into_chunks([message])[0] is message
        assert find_largest_config(MIB) == MIB
