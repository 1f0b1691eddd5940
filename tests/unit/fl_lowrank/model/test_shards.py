"""A model of many shards is encoded, decoded and summed one shard at a time."""

import copy
import errno
import io
import logging
import pickle
import threading
import time
import weakref
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from torch import Tensor

from fl_lowrank import Waterfill
from fl_lowrank.compressors import decoders
from fl_lowrank.compressors.allocation.joint_quantizer import JointQuantizer
from fl_lowrank.errors import InputError, SettingError, WireError
from fl_lowrank.flower.serialization import Packed, pack, unpack
from fl_lowrank.model import shards as sharding
from fl_lowrank.model.codec import ModelCodec, layout_of, read_sizes
from fl_lowrank.model.compressed_sum import UpdateSum
from fl_lowrank.model.lazy import LazyTensors, provide, spill
from fl_lowrank.model.parts import Part
from fl_lowrank.model.reading import iter_update
from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE, split_into_shards
from fl_lowrank.model.writing import UpdateWriter
from fl_lowrank.rng import Rng
from fl_lowrank.runtime import blocks
from fl_lowrank.wire.framing import open_sealed, seal
from tests.support.update_sums import parse_update

SHAPE, NUM_LAYERS = (160, 96), 12
SHARD = 4 * (160 * 96 + 160)  # one layer


@pytest.fixture(autouse=True)
def _tiny_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, str(SHARD))


def make_update(seed: int = 0, growth: float = 1.1) -> dict[str, Tensor]:
    """Return low-rank layers plus noise, each ``growth`` times larger than the last."""
    update, (m, n) = {}, SHAPE
    for i in range(NUM_LAYERS):
        rng = Rng(seed).child(i)
        left = rng.child("left").normal(m, 16) / torch.arange(1, 17)
        low_rank = left @ rng.child("right").normal(16, n)
        update[f"{i}.weight"] = growth**i * (low_rank + 0.3 * rng.normal(m, n))
        update[f"{i}.bias"] = growth**i * rng.child("bias").normal(m)
    return update


LAYOUT = layout_of(make_update())
MODEL_BYTES = NUM_LAYERS * SHARD


def nmse_of(data: bytes, update: dict[str, Tensor]) -> float:
    decoded = ModelCodec.decode(data, layout_of(update))
    errors = sum((decoded[n] - x).double().square().sum() for n, x in update.items())
    return float(errors / sum(x.double().square().sum() for x in update.values()))


def test_shards_are_consecutive_and_large_arrays_stay_whole() -> None:
    sizes = {"a": 10, "b": 10, "large": SHARD, "c": SHARD // 8, "d": SHARD // 8, "e": 1}
    layout = layout_of({name: torch.empty(size) for name, size in sizes.items()})
    shards = split_into_shards(layout, layout)
    assert shards == [("a", "b"), ("large",), ("c", "d"), ("e",)]


@pytest.mark.parametrize("text", ["0", "-1", "16MB"])
def test_invalid_shard_size(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, text)
    with pytest.raises(SettingError, match="expected a positive number of bytes"):
        ModelCodec("f16()").encode(make_update(), {}, Rng(0))


@pytest.mark.parametrize("growth", [1.0, 1.1, 2.0])
def test_size_target_holds_for_the_whole_message(
    monkeypatch: pytest.MonkeyPatch, growth: float
) -> None:
    update, limit = make_update(growth=growth), 20_000
    codec = ModelCodec(f"waterfill(bytes={limit})")
    data, _ = codec.encode(update, {}, Rng(0))
    assert len(read_sizes(data, list(update))) == NUM_LAYERS
    assert 0.95 * limit <= len(data) <= limit
    monkeypatch.delenv(SHARD_BYTES_VARIABLE)
    whole, _ = ModelCodec(f"waterfill(bytes={len(data)})").encode(update, {}, Rng(0))
    assert nmse_of(data, update) < 1.1 * nmse_of(whole, update)


@pytest.mark.parametrize("growth", [1.0, 2.0])
@pytest.mark.parametrize("nmse", [1e-4, 0.02, 0.3])
def test_error_target_holds_for_the_whole_message(growth: float, nmse: float) -> None:
    update = make_update(growth=growth)
    for spec in (f"waterfill(nmse={nmse})", f"waterfill(bytes=1000, nmse={nmse})"):
        data, _ = ModelCodec(spec).encode(update, {}, Rng(0))
        assert 0.7 * nmse < nmse_of(data, update) <= nmse


def test_message_grows_only_to_the_largest_size() -> None:
    spec = "waterfill(bytes=5000, nmse=0.001, most=15000)"
    data, _ = ModelCodec(spec).encode(make_update(), {}, Rng(0))
    assert 0.95 * 15_000 <= len(data) <= 15_000


def test_sender_knows_the_error_of_all_shards() -> None:
    update = make_update()
    encoded = ModelCodec("waterfill(bytes=15000)").encode(update, {}, Rng(0))
    nmse = encoded.measure_shared_nmse()
    assert nmse == pytest.approx(nmse_of(encoded[0], update), rel=0.1)


def test_later_messages_encode_each_shard_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls, payload = Counter[int](), JointQuantizer.quantize
    codec, state = ModelCodec("waterfill(ratio=0.03, nmse=0.5)"), {}
    for seed in range(3):
        monkeypatch.setattr(
            JointQuantizer,
            "quantize",
            lambda *a, seed=seed, **k: calls.update([seed]) or payload(*a, **k),
        )
        _, state = codec.encode(make_update(seed), state, Rng(0))
    assert calls[2] == NUM_LAYERS


def test_one_large_matrix_is_decomposed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    matrices = [x for x in make_update().values() if x.dim() == 2]
    update = {"before": matrices[0][0], "large": torch.cat(matrices[:4])}
    update["after"], sizes, init = matrices[1][0], list[int](), JointQuantizer.__init__

    def count(self: JointQuantizer, load, *step, **settings) -> None:
        sizes.append(load()[0].numel())
        init(self, load, *step, **settings)

    monkeypatch.setattr(JointQuantizer, "__init__", count)
    data, _ = ModelCodec("waterfill(bytes=6000)").encode(update, {}, Rng(0))
    assert 0.95 * 6000 <= len(data) <= 6000
    assert sizes.count(update["large"].numel()) == 1


@pytest.mark.parametrize("scale", [1e-30, 1e25])
def test_extreme_magnitudes_keep_the_error_bound(scale: float) -> None:
    update = {name: scale * x for name, x in make_update().items()}
    data, _ = ModelCodec("waterfill(nmse=0.1)").encode(update, {}, Rng(0))
    assert nmse_of(data, update) <= 0.1


def test_invalid_tensor_is_named() -> None:
    update = make_update()
    update["7.bias"][3] = torch.nan
    with pytest.raises(InputError, match=r"tensor '7.bias'"):
        ModelCodec("waterfill(ratio=0.03)").encode(update, {}, Rng(0))


def test_threads_do_not_change_the_message() -> None:
    codec, update = ModelCodec("waterfill(ratio=0.03)"), make_update()
    data, _ = codec.encode(update, {}, Rng(0))
    decoded = ModelCodec.decode(data, LAYOUT)
    torch.set_num_threads(2)
    try:
        assert codec.encode(update, {}, Rng(0))[0] == data
        again = ModelCodec.decode(data, LAYOUT)
    finally:
        torch.set_num_threads(1)
    assert all(torch.equal(x, again[name]) for name, x in decoded.items())


@pytest.mark.parametrize(
    "spec", ["waterfill(ratio=0.03)", "waterfill(nmse=0.001)", "ecsq(nmse=0.01)"]
)
def test_few_tensors_are_in_ram_at_a_time(spec: str) -> None:
    update, alive, most = make_update(), weakref.WeakValueDictionary(), [0]

    def track(x: Tensor) -> Tensor:
        storage = x.untyped_storage()
        alive[id(storage)] = storage
        most[0] = max(most[0], sum(s.nbytes() for s in alive.values()))
        return x

    lazy = provide(LAYOUT, lambda name: track(update[name].clone()))
    data, _ = ModelCodec(spec).encode(lazy, {}, Rng(0))
    assert data == ModelCodec(spec).encode(update, {}, Rng(0))[0]
    for _, x in iter_update(data, LAYOUT):
        track(x)
    assert SHARD / 2 < most[0] <= 3 * SHARD


def test_sum_of_differently_sharded_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    specs = [
        "waterfill(ratio=0.03)",
        "waterfill(nmse=0.001)",
        "powersgd(rank=2)",
        "1*: sketch(fraction=0.01, capacity=0.1); *: waterfill(ratio=0.1)",
    ]
    messages = []
    for i, spec in enumerate(2 * specs):
        monkeypatch.setenv(SHARD_BYTES_VARIABLE, str(SHARD * (1, 3, 100)[i % 3]))
        update = make_update(i)
        update["9.weight"], update["11.weight"] = update["0.weight"], update["1.weight"]
        update["5.weight"] = torch.zeros(SHAPE)
        messages.append(ModelCodec(spec).encode(update, {}, Rng(0))[0])
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, str(SHARD))
    sums = UpdateSum(LAYOUT)
    for i, data in enumerate(messages):
        sums.add_update(str(i), parse_update(sums, data), i + 1.0)
    total, failed = sums.finalize()
    assert isinstance(total, LazyTensors)
    assert not failed
    decoded = [ModelCodec.decode(data, LAYOUT) for data in messages]
    for name in LAYOUT:
        expected = sum((i + 1) * x[name].double() for i, x in enumerate(decoded))
        torch.testing.assert_close(total[name], expected, rtol=1e-4, atol=1e-3)
        sums.release_buffer(name)
    assert not sums._sums._vectors


@pytest.mark.parametrize(("num_layers", "decodes_again"), [(8, False), (9, True)])
def test_only_a_model_of_many_shards_is_decoded_again(
    num_layers: int, decodes_again: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    update = dict(list(make_update().items())[: 2 * num_layers])
    layout = layout_of(update)
    data, _ = ModelCodec("ecsq(nmse=0.1)").encode(update, {}, Rng(0))
    decoded = ModelCodec.decode(data, layout)
    reads, read = Counter(), Part.payload
    monkeypatch.setattr(Part, "payload", lambda x: reads.update([x.names]) or read(x))
    sums = UpdateSum(layout)
    for client in range(20):  # more than the buffer holds
        sums.add_update(str(client), parse_update(sums, data))
    total, _ = sums.finalize()
    for name in layout:
        expected = 20 * decoded[name].double()
        torch.testing.assert_close(total[name], expected, rtol=1e-5, atol=1e-4)
        sums.release_buffer(name)
    assert min(reads.values()) >= 20
    assert (max(reads.values()) > 20) == decodes_again
    assert not sums._sums._vectors


def test_invalid_last_shard_is_rejected_before_summation() -> None:
    data, _ = ModelCodec("waterfill(ratio=0.03)").encode(make_update(), {}, Rng(0))
    body = open_sealed(data).take()
    with pytest.raises(WireError, match=r"tensor '11.weight'"):
        parse_update(UpdateSum(LAYOUT), seal(body[:-20] + b"\xff" * 20))


def test_spilled_tensors_are_read_back_and_checkpointed() -> None:
    tensors = make_update() | {
        "half": torch.ones(3, dtype=torch.bfloat16),
        "empty": torch.empty(0, 2),
        "scalar": torch.tensor(7),
    }
    spilled = spill(layout_of(tensors), reversed(tensors.items()))
    assert isinstance(spilled, LazyTensors)
    data = b"".join(pack({"tensors": spilled}))
    assert data == b"".join(pack({"tensors": tensors}))
    assert len(data) == Packed({"tensors": spilled}).num_bytes
    for found in (spilled, unpack(data)["tensors"]):
        assert list(found) == list(tensors)
        assert all(torch.equal(found[name], x) for name, x in tensors.items())


def test_copies_of_lazy_tensors_hold_the_values() -> None:
    update = make_update()
    for lazy in spill(LAYOUT, update.items()), provide(LAYOUT, lambda n: update[n] + 0):
        for found in copy.deepcopy(lazy), pickle.loads(pickle.dumps(lazy)):
            assert list(found) == list(update)
            assert all(torch.equal(found[name], x) for name, x in update.items())


def test_tensors_stay_in_ram_if_the_disk_fills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class SmallFile(io.FileIO):
        def write(self, data: memoryview) -> int:
            if self.tell() >= MODEL_BYTES // 2:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(data[:5000])

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(blocks, "open_unnamed_file", lambda path: SmallFile(path, "w+"))
    update = make_update()
    spilled = spill(LAYOUT, update.items())
    assert all(torch.equal(spilled[name], x) for name, x in update.items())
    assert 0 < sum(spilled[name] is x for name, x in update.items()) < len(update)
    assert sum("stay in RAM" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("step", ["encoding", "summation"])
def test_two_shards_are_in_progress_at_a_time(
    monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    owner, name = {
        "encoding": (UpdateWriter, "_encode"),
        "summation": (decoders, "addend"),
    }[step]
    process, active, counts = getattr(owner, name), set[int](), list[int]()
    has_overlapped = threading.Event()

    def count(*arguments: object) -> object:
        active.add(threading.get_ident())
        if len(active) > 1:
            counts.append(len(active))
            has_overlapped.set()
        if threading.current_thread() is not threading.main_thread():
            assert has_overlapped.wait(60)
        time.sleep(0.005)  # a third thread would now join
        counts.append(len(active))
        active.remove(threading.get_ident())
        return process(*arguments)

    monkeypatch.setattr(owner, name, count)
    update, threads = dict(list(make_update().items())[:8]), torch.get_num_threads()
    torch.set_num_threads(6)
    try:
        data, _ = ModelCodec("powersgd(rank=1)").encode(update, {}, Rng(0))
        sums = UpdateSum(layout_of(update))
        for client in "abcd":
            sums.add_update(client, parse_update(sums, data))
        dict(sums.finalize()[0])
    finally:
        torch.set_num_threads(threads)
    assert max(counts) == 2


def test_long_work_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def clock() -> Iterator[float]:
        yield from range(0, 10_000, 3)

    codec = ModelCodec("waterfill(step=1.0)")
    with caplog.at_level(logging.INFO, "flwr"):
        codec.encode(make_update(), {}, Rng(0))
        assert not caplog.messages
        monkeypatch.setattr(sharding, "monotonic", clock().__next__)
        ModelCodec.decode(codec.encode(make_update(), {}, Rng(0))[0], LAYOUT)
    actions = [message.split()[1] for message in caplog.messages]
    assert actions == 3 * ["encoding,"] + 3 * ["decoding,"]


def make_noisy_update() -> dict[str, Tensor]:
    """Return two matrices of rank 16 plus noise, each larger than a shard."""
    update = {}
    for name in "ab":
        rng = Rng(0).child(name)
        left, right = (
            rng.child("left").normal(288, 16),
            rng.child("right").normal(16, 576),
        )
        update[name] = left @ right + rng.normal(288, 576)
    return update


def test_noise_under_a_fine_step_is_sent_as_residual_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    update = make_noisy_update()
    codec = ModelCodec("waterfill(nmse=0.02)")
    sharded = codec.encode(update, {}, Rng(0))
    assert {payload.kind.name for _, payload in sharded.parts} == {"induced"}
    assert 0.7 * 0.02 < nmse_of(sharded[0], update) <= 0.02
    monkeypatch.delenv(SHARD_BYTES_VARIABLE)
    whole, _ = codec.encode(update, {}, Rng(0))  # by the same method
    assert len(sharded[0]) == pytest.approx(len(whole), rel=0.01)


def test_dense_residual_has_no_indices_and_is_decoded_only_by_the_receiver(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    update, told = make_noisy_update(), Waterfill(overall=0.2)
    codec = ModelCodec("waterfill(ratio=0.01, nmse=0.003)", told=told)
    encoded, layout = codec.encode(update, {}, Rng(0)), layout_of(update)
    data = encoded[0]
    for _, payload in encoded.parts:
        factors, residual = (field.value for field in payload.fields.values())
        assert factors.count("matrices")
        assert residual.kind.name == "levels"
    sums = UpdateSum(layout)
    sums.add_update("client", parse_update(sums, data), 2.0)
    total, _ = sums.finalize()
    for name, x in ModelCodec.decode(data, layout).items():
        torch.testing.assert_close(total[name], 2.0 * x.double(), rtol=1e-5, atol=1e-4)
    nmse = nmse_of(data, update)
    monkeypatch.delattr(Part, "payload")
    assert encoded.measure_shared_nmse() == pytest.approx(nmse, rel=1e-3)


def test_error_does_not_jump_where_the_residual_becomes_dense() -> None:
    update, errors, kinds = make_noisy_update(), list[float](), set[str]()
    for step in 2.5 * 0.98 ** torch.arange(16.0):
        encoded = ModelCodec(Waterfill(step=float(step))).encode(update, {}, Rng(0))
        errors.append(nmse_of(encoded[0], update))
        kinds |= {p.fields["second"].value.kind.name for _, p in encoded.parts}
    assert kinds == {"joint", "levels"}
    assert all(0.8 < finer / error < 1.0 for error, finer in pairwise(errors))
