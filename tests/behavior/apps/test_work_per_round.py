"""A usual round does each expensive step once. The counts hold on any machine."""

import gc
from collections import Counter

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedMedian

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.clients.storage import file_slot, state_format
from fl_lowrank.clients.storage.reference import ReferenceSlot
from fl_lowrank.compressors.allocation.joint_quantizer import JointQuantizer
from fl_lowrank.downlink.reference_model import Fingerprinter
from fl_lowrank.downlink.store import ReferenceStore
from fl_lowrank.model import parts
from fl_lowrank.model.lazy import Deferred
from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE
from fl_lowrank.model.survey import survey_update
from fl_lowrank.plan import values
from fl_lowrank.runtime.blocks import Block
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

NUM_CLIENTS, NUM_ARRAYS, SHAPE = 2, 3, (200, 300)


def create_app(folder):
    app = ClientApp(mods=[CompressionMod(memory=FileHome(folder, durable=False))])
    rng = np.random.default_rng(1)

    def step(x):
        left = rng.normal(size=(SHAPE[0], 50)) / np.arange(1, 51)
        return Array(x + np.float32(0.02 * left @ rng.normal(size=(50, SHAPE[1]))))

    @app.train()
    @app.evaluate()
    def answer(message, context):
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        if message.metadata.message_type == "train":
            arrays = message.content["arrays"].items()
            content["arrays"] = ArrayRecord({n: step(x.numpy()) for n, x in arrays})
        return Message(content, reply_to=message)

    return app


@pytest.mark.parametrize("num_shards", [1, NUM_ARRAYS])
def test_a_round_does_each_step_once(num_shards, tmp_path, monkeypatch) -> None:
    model_bytes = 4 * NUM_ARRAYS * np.prod(SHAPE)
    if num_shards > 1:
        monkeypatch.setenv(SHARD_BYTES_VARIABLE, str(model_bytes // num_shards))
    rounds = [Counter()]

    def count(label, owner, name, applies=lambda *_: True):
        function = getattr(owner, name)

        def counted(*arguments, **options):
            rounds[-1][label] += applies(*arguments)
            return function(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    count("analyses", JointQuantizer, "__init__")
    count("encodings", JointQuantizer, "quantize")
    count("parses", parts, "unpack_body")
    count("fingerprints", Fingerprinter, "__init__")
    count("rule checks", values, "is_symmetric")
    count("reads", state_format, "read_body", lambda h, _: h.body_size > model_bytes)
    count("reads", file_slot, "verify_file_checksum")
    count(
        "writes", file_slot, "write_atomically", lambda _, x: x.num_bytes > model_bytes
    )
    rng = np.random.default_rng(0)
    model = {f"w{i}": Array(rng.standard_normal(SHAPE, "f")) for i in range(NUM_ARRAYS)}
    Compressed(FedAvg(), seed=0).start(
        LoopbackGrid(create_app(tmp_path), NUM_CLIENTS, raise_errors=True),
        ArrayRecord(model),
        num_rounds=9,
        evaluate_fn=lambda *_: rounds.append(Counter()),
    )
    usual = {key: np.median([r[key] for r in rounds[3:-1]]) for key in rounds[3]}
    num_messages = NUM_CLIENTS + 1
    # Only receivers parse; the server does so twice if a large update is not kept.
    assert usual.pop("parses") <= num_shards * (min(num_shards, 2) * NUM_CLIENTS + 1)
    assert usual == {
        "analyses": num_shards * num_messages,
        "encodings": num_shards * num_messages,
        "fingerprints": num_messages + 2,  # and one array in two dtypes, for restarts
        "rule checks": NUM_ARRAYS * (num_messages + NUM_CLIENTS),  # and step-aheads
        "reads": 3 * NUM_CLIENTS,  # the reference in both messages, the residual once
        "writes": NUM_CLIENTS + 1,  # the clients of a machine share their reference
    }


def test_a_new_reference_is_not_read_again_to_store_it(tmp_path, monkeypatch) -> None:
    """The server has hashed a large model's arrays, and the client has loaded them."""
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, "250000")
    reads, read_into = [], Block.read_into
    monkeypatch.setattr(Block, "read_into", lambda *x: reads.append(1) or read_into(*x))
    reads_by_call = []

    def count_reads(function):
        def counted(*arguments):
            before = len(reads)
            result = function(*arguments)
            reads_by_call.append(len(reads) - before)
            return result

        return counted

    monkeypatch.setattr(ReferenceStore, "write", count_reads(ReferenceStore.write))
    monkeypatch.setattr(ReferenceSlot, "save", count_reads(ReferenceSlot.save))
    rng = np.random.default_rng(0)
    model = {f"w{i}": Array(rng.standard_normal(SHAPE, "f")) for i in range(NUM_ARRAYS)}
    grid = LoopbackGrid(create_app(tmp_path), NUM_CLIENTS, raise_errors=True)
    Compressed(FedAvg(fraction_evaluate=0.0), seed=0).start(grid, ArrayRecord(model), 3)
    assert reads
    assert reads_by_call == [0] * 3 * (1 + NUM_CLIENTS)


@pytest.mark.parametrize("strategy", [FedAvg, FedMedian])
@pytest.mark.parametrize("shard_bytes", ["", "250000"])
def test_no_array_waits_for_the_garbage_collector(
    strategy, shard_bytes, tmp_path, monkeypatch
) -> None:
    """A reference cycle would keep an earlier model in RAM for an arbitrary time."""
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, shard_bytes)
    rng = np.random.default_rng(0)
    model = {f"w{i}": Array(rng.standard_normal(SHAPE, "f")) for i in range(NUM_ARRAYS)}
    grid = LoopbackGrid(create_app(tmp_path), NUM_CLIENTS, raise_errors=True)
    wrapper = Compressed(strategy(), seed=0)
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        wrapper.start(grid, ArrayRecord(model), num_rounds=3)
        gc.collect()
        kinds = {type(x) for x in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    # Flower's own views of a RecordDict are cycles, so its Array cannot be checked.
    assert not kinds & {torch.Tensor, Block, Deferred}


def test_sparse_tables_are_not_compared_in_pairs(monkeypatch) -> None:
    update = {str(i): torch.zeros(1000, 8) for i in range(200)}
    for i, table in enumerate(update.values()):
        table[i + 1, 3] = 1.0
    update["copy"], compared, equal = update["7"].clone(), [], torch.equal
    monkeypatch.setattr(torch, "equal", lambda a, b: compared.append(a) or equal(a, b))
    assert survey_update(update, with_norms=True, with_ties=True).tied == {"copy": "7"}
    assert len(compared) == 1
