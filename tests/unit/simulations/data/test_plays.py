import dataclasses
from pathlib import Path

import numpy as np
import pytest
import torch

from simulations.config import Settings, default_run_config
from simulations.data import Partitioning, load_dataset, partition_dataset
from simulations.data.dataset import DATA_VARIABLE
from simulations.data.plays import load_shakespeare, plays
from simulations.errors import SimulationError


def _natural(dataset: str) -> Partitioning:
    settings = Settings.from_run_config(default_run_config())
    how = settings.partitioning
    return dataclasses.replace(how, dataset=dataset, scheme="natural")


def test_labels_are_the_next_characters_and_owners_the_speakers() -> None:
    speeches = ["Ann:\n" + "ab" * 100, "Bob:\n" + "cd" * 100, "Ann:\n" + "ef" * 100]
    data = plays("\n\n".join([*speeches, "x" * 80]))  # the last tenth is the test set
    assert torch.equal(data.train_x[:, 1:], data.train_y[:, :-1])
    assert data.owners is not None
    assert data.owners.tolist() == [0] * 6 + [1] * 3  # 412 and 205 characters
    assert data.limited(3).owners.shape == (3,)


@pytest.mark.parametrize("between", ["\n\n", "\n \t\n", "\n\n\n", " \n\n  \n\n"])
def test_whitespace_between_speeches_does_not_change_the_speakers(between: str) -> None:
    speeches = ["Ann:\n" + "ab" * 100, "Bob:\n" + "cd" * 100, "Ann: \n" + "ef" * 100]
    data = plays(between.join(["\n", *speeches, "x" * 80]))
    assert data.owners is not None
    assert data.owners.tolist() == [0] * 6 + [1] * 3


@pytest.mark.parametrize("text", ["", "\n\n", "Ann:\nGood morning.\n"])
def test_too_short_text_is_rejected(text: str) -> None:
    with pytest.raises(SimulationError, match=r"here\.txt has \d+ characters: too few"):
        plays(text, "here.txt")


def test_natural_partition_has_one_speaker_per_client() -> None:
    owners = load_dataset("dialogues").owners
    assert owners is not None
    parts = partition_dataset(_natural("dialogues"), 16)
    assert all(len(owners[part].unique()) == 1 for part in parts)
    sizes = [len(part) for part in parts]
    assert sizes == sorted(np.bincount(owners), reverse=True)[:16]
    with pytest.raises(SimulationError, match=r"20 owners in dialogues .* 21 clients"):
        partition_dataset(_natural("dialogues"), 21)
    with pytest.raises(SimulationError, match="digits has no owner IDs"):
        partition_dataset(_natural("digits"), 2)


def test_missing_text_error_names_the_path_and_an_alternative(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    with pytest.raises(SimulationError, match=r"tinyshakespeare/input.txt.*dialogues"):
        load_shakespeare()
