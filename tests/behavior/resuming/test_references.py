"""After a resume, each client continues from the reference that it holds."""

import pytest
import torch

from fl_lowrank.strategies.checkpoint.references import ReferenceFolder
from tests.support.downlink_network import Network, train_model


@pytest.mark.parametrize(
    ("lose", "num_deltas"), [("", 1), ("request", 2), ("reply", 2)]
)
def test_a_resumed_server_repeats_an_unconfirmed_delta(tmp_path, lose, num_deltas):
    resumed, uninterrupted = Network(replays=False), Network(replays=False)
    for network in resumed, uninterrupted:
        network.send(train_model(0), 0)
        network.send(train_model(1), 1, lose=lose)
    resumed.restart(tmp_path / "run.ckpt")
    found = resumed.get(train_model(2), 2)
    assert len(resumed.messages["a"].links) == num_deltas
    assert torch.equal(found["w"], uninterrupted.get(train_model(2), 2)["w"])


def test_old_references_stay_until_a_new_checkpoint_is_written(tmp_path):
    network = Network(replays=False)
    folder = ReferenceFolder(tmp_path / "run.ckpt")

    def write(folder: ReferenceFolder, *, succeeds: bool) -> dict[str, bytes]:
        folder.save(network.server)
        assert folder.write_files(lambda: succeeds) == succeeds
        return {path.name: path.read_bytes() for path in folder.path.iterdir()}

    network.send(train_model(0), 0)
    old = write(folder, succeeds=True)
    network.send(train_model(1), 1)
    new = write(ReferenceFolder(tmp_path / "other.ckpt"), succeeds=True)
    assert old.keys() - new.keys()

    assert write(folder, succeeds=False) == old
    assert write(folder, succeeds=True) == new


def test_a_resume_without_replays_does_not_repeat_a_lost_replay(tmp_path):
    network = Network(num_nodes=4, replays=True)
    network.send(train_model(0), 0, "abcd")
    network.send(train_model(1), 1, "bcd")
    of_others = network.messages["b"].reference
    network.send(train_model(2), 2, "abcd", lose="request")
    assert of_others in [delta.before for delta in network.messages["a"].links]

    folder = ReferenceFolder(tmp_path / "run.ckpt")
    stored = folder.save(network.server)
    folder.write_files(lambda: True)
    network.server = Network(replays=False).server
    folder.load(network.server, stored)
    network.send(train_model(3), 3, "abcd")
    assert of_others not in [delta.before for delta in network.messages["a"].links]
