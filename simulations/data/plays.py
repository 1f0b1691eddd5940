"""Plays as language-modelling datasets, in which each sample belongs to a speaker.

A sample is a window of characters, and the label of each character is the next one. In
the file, each speech consists of the speaker's name with a colon, the spoken lines, and
an empty line.

References
----------
Tiny Shakespeare, a million characters of plays by William Shakespeare, put together by
A. Karpathy for github.com/karpathy/char-rnn; the split by role is that of S. Caldas et
al., "LEAF: A Benchmark for Federated Settings", 2018, arXiv 1812.01097.
"""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from ..errors import SimulationError
from .dataset import DATA_VARIABLE, Dataset, data_folder
from .dialogues import dialogues
from .reading import find_files, read_lines

#: Number of characters per sample.
_LENGTH = 64
#: The last tenth of the text is the test set, as in most work on this text.
_TRAIN_SHARE = 0.9
#: The blank lines between two speeches.
_BETWEEN = re.compile(r"\n(?:[^\S\n]*\n)+")
_FOLDER, _FILES = "tinyshakespeare", ("input.txt", "input.txt.gz")


def text_dataset() -> str:
    """Return ``shakespeare`` if the data folder has it, otherwise ``dialogues``."""
    return "shakespeare" if _file() else "dialogues"


def load_shakespeare() -> Dataset:
    """Load tiny Shakespeare from the data folder."""
    return plays(read_shakespeare(), str(_file()))


def read_shakespeare() -> str:
    """Return the text of tiny Shakespeare."""
    path = _file()
    if path is None:
        folder = data_folder()
        reason = f"{DATA_VARIABLE} is not set"
        if folder is not None:
            reason = f"looked for {folder / _FOLDER / _FILES[0]}"
        raise SimulationError(
            f"Tiny Shakespeare not found ({reason}): set {DATA_VARIABLE} to a folder "
            f"that contains {_FOLDER}/{_FILES[0]}, or choose the embedded dataset "
            "'dialogues'."
        )
    return "\n".join(read_lines(path))


def load_dialogues() -> Dataset:
    """Load the embedded text."""
    return plays(dialogues())


def plays(text: str, source: str = "the text") -> Dataset:
    """Split a text of speeches, separated by blank lines, into samples.

    Samples are non-overlapping windows of 64 characters, labelled with the next
    characters. `owners` numbers the speakers of the training text. `source` names the
    text in error messages.
    """
    alphabet = sorted(set(text))
    codes = {character: code for code, character in enumerate(alphabet)}
    end = int(len(text) * _TRAIN_SHARE)
    lines: dict[str, list[str]] = {}
    for speech in _BETWEEN.split(text[:end].lstrip()):
        lines.setdefault(speech.partition("\n")[0].rstrip(), []).append(speech)
    texts = ["\n\n".join(speeches) for speeches in lines.values()]
    windows = [_windows(part, codes) for part in texts]
    # Drop speakers without a full window.
    parts = [(x, y) for x, y in windows if len(x)]
    test_x, test_y = _windows(text[end:], codes)
    if not parts or not len(test_x):
        raise SimulationError(
            f"{source} has {len(text)} characters: too few for samples of {_LENGTH}; "
            "at least one speaker, and the last 10% of the text, must each fill one "
            "sample."
        )
    return Dataset(
        torch.cat([x for x, _ in parts]),
        torch.cat([y for _, y in parts]),
        test_x,
        test_y,
        num_classes=len(alphabet),
        class_names=tuple(alphabet),
        owners=torch.arange(len(parts)).repeat_interleave(
            torch.tensor([len(x) for x, _ in parts])
        ),
    )


def _file() -> Path | None:
    folder = data_folder()
    files = [] if folder is None else find_files(folder / _FOLDER, _FILES)
    return files[0] if files else None


def _windows(text: str, codes: dict[str, int]) -> tuple[Tensor, Tensor]:
    found = torch.from_numpy(np.array([codes[c] for c in text], dtype=np.int64))
    count = max(len(found) - 1, 0) // _LENGTH
    shape = count, _LENGTH
    size = count * _LENGTH
    return found[:size].view(shape), found[1 : size + 1].view(shape)
