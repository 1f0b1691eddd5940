"""Deltas that are compressed side by side equal those of one thread."""

import threading
from types import SimpleNamespace

import pytest
import torch

from fl_lowrank.downlink.encoder import Delta
from fl_lowrank.model import lazy, side_by_side
from fl_lowrank.model.side_by_side import count_jobs_in_ram, map_jobs
from fl_lowrank.wire.payloads import TensorLayout
from tests.support.downlink_network import Network, normal
from tests.support.platforms import posix_only

CLIENTS = "abcd"


@pytest.fixture(autouse=True)
def _make_small_models_large(monkeypatch):
    monkeypatch.setenv("FL_LOWRANK_SHARD_BYTES", "40000")
    monkeypatch.setattr(side_by_side, "_MIN_MODEL_BYTES", 0)
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def set_available_bytes(monkeypatch, size):
    monkeypatch.setattr(
        "psutil.virtual_memory", lambda: SimpleNamespace(available=size)
    )


def build_model(number):
    return {
        name: normal(90, 100, seed=i) + 0.01 * number * normal(90, 100, seed=i + 9)
        for i, name in enumerate("uvw")
    }


def give_own_references(num_threads, change=lambda model, number: model):
    torch.set_num_threads(num_threads)
    network = Network(num_nodes=20, replays=False)
    for number, client in enumerate(CLIENTS):
        network.get(change(build_model(number), number), number, client)
    return network


def send_to_all(network):
    """Return the bytes and reference IDs of returning clients and of a new one."""
    network.send(build_model(5), 5, "dxbca")
    records = network.server.clients.items()
    return {c: (network.messages[c].pack(), record.sent) for c, record in records}


@pytest.mark.parametrize("available", [1e10, 0], ids=["in-ram", "on-disk"])
def test_messages_and_checkpoints_equal_those_of_one_thread(
    available, tmp_path, monkeypatch
):
    monkeypatch.setattr(
        "fl_lowrank.strategies.checkpoint.references._MIN_THREADED_BYTES", 0
    )
    found = []
    for num_threads in 1, 4:
        network = give_own_references(num_threads)
        messages = send_to_all(network)
        network.restart(tmp_path / str(num_threads))
        files = (tmp_path / f"{num_threads}.references").iterdir()
        found.append((messages, {path.name: path.read_bytes() for path in files}))
        set_available_bytes(monkeypatch, available)
    assert found[0] == found[1]


def test_deltas_run_side_by_side_and_only_once(monkeypatch):
    network, compress, calls = give_own_references(2), Delta.compress, []
    pair = threading.Barrier(2, timeout=30)

    def meet(delta):
        calls.append(pair.wait())
        return compress(delta)

    monkeypatch.setattr(Delta, "compress", meet)
    network.send(build_model(5), 5, CLIENTS)
    assert len(calls) == len(CLIENTS)


def test_a_wrong_guess_changes_nothing(monkeypatch):
    def run():
        network = give_own_references(2)
        network.server.clients["b"].home_bytes = 1  # so it starts again
        return send_to_all(network)

    expected = run()
    monkeypatch.setattr("fl_lowrank.downlink.server._guess_base", lambda *_: None)
    assert run() == expected


def test_a_reference_without_a_finite_delta_concerns_only_its_client():
    def spoil(model, number):
        if number == 1:
            model["v"][0, 0] = torch.inf
        return model

    networks = [give_own_references(count, spoil) for count in (1, 4)]
    assert send_to_all(networks[0]) == send_to_all(networks[1])
    messages = networks[1].messages
    assert {client for client in messages if messages[client].manifest.new} == {*"bx"}


def test_a_full_disk_drops_the_same_references(monkeypatch):
    def run(num_threads):
        network, write, written = give_own_references(num_threads), lazy.write_block, []

        def write_until_full(data):
            written.append(len(data))
            return write(data) if sum(written) < 300_000 else None

        with monkeypatch.context() as patch:
            patch.setattr(lazy, "write_block", write_until_full)
            messages = send_to_all(network)
        return messages, [x.id for x in network.server.store.list_stored()]

    messages, stored = run(4)
    assert (messages, stored) == run(1)
    assert [client for client, (_, id_) in messages.items() if id_ in stored] == [
        "d",
        "x",
    ]


@posix_only("a thread cannot be limited by itself")
@pytest.mark.parametrize("num_jobs", [1, 2, 8])
def test_each_operator_has_one_thread(num_jobs):
    torch.set_num_threads(4)
    layout = {"w": TensorLayout((1000,), torch.float32)}
    found = map_jobs(lambda _: torch.get_num_threads(), range(num_jobs), layout)
    assert list(found) == [1] * num_jobs
    assert torch.get_num_threads() == 4


@pytest.mark.parametrize(
    ("num_arrays", "megabytes", "available", "count"),
    [
        (10, 4.5, 1e11, 5),  # as ResNet-18
        (10, 4.5, 2.2e9, 2),
        (10, 4.5, 1e9, 0),
        (50, 5, 1e11, 1),
        (100, 5, 1e11, 0),  # as GPT-2
        (1, 250, 1e11, 0),
    ],
)
def test_jobs_stay_within_the_ram(num_arrays, megabytes, available, count, monkeypatch):
    monkeypatch.delenv("FL_LOWRANK_SHARD_BYTES")
    set_available_bytes(monkeypatch, available)
    array = TensorLayout((int(megabytes * 250_000),), torch.float32)
    assert count_jobs_in_ram({str(i): array for i in range(num_arrays)}) == count
