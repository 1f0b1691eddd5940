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

import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from ..errors import SimulationError
from .dataset import Dataset
from .dialogues import dialogues
from .download import RemoteFile
from .locating import DatasetFiles, Layout
from .reading import read_lines

#: Number of characters per sample.
_LENGTH = 64
#: The last tenth of the text is the test set, as in most work on this text.
_TRAIN_SHARE = 0.9
#: The blank lines between two speeches.
_BETWEEN = re.compile(r"\n(?:[^\S\n]*\n)+")
_ADDRESS = (
    "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/"
    "input.txt"
)
_MD5 = "6fb458f1232090904fb40fe944165e91"


def text_dataset() -> str:
    """Return ``shakespeare`` if the data folder has it, otherwise ``dialogues``.

    The cache does not count, so that a download never changes the default of a run.
    """
    files = _describe_files(_read_text)
    return "shakespeare" if files.is_in_data_folder() else "dialogues"


def load_shakespeare() -> Dataset:
    """Load Tiny Shakespeare."""
    return _describe_files(lambda path: plays(_read_text(path), str(path))).read()


def read_shakespeare() -> str:
    """Return the text of Tiny Shakespeare."""
    return _describe_files(_read_text).read()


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


def _describe_files[Content](read: Callable[[Path], Content]) -> DatasetFiles[Content]:
    layout: Layout[Content] = Layout(
        [("input.txt", "input.txt.gz")],
        lambda paths: read(paths[0]),
        accepts_at_top=lambda _: False,  # any text may have that name
    )
    return DatasetFiles(
        "Tiny Shakespeare",
        "tinyshakespeare",
        [layout],
        lambda: [RemoteFile([_ADDRESS], _MD5)],
        advice="The embedded dataset 'dialogues' needs no file.",
    )


def _read_text(path: Path) -> str:
    return "\n".join(read_lines(path))


def _windows(text: str, codes: dict[str, int]) -> tuple[Tensor, Tensor]:
    found = torch.from_numpy(np.array([codes[c] for c in text], dtype=np.int64))
    count = max(len(found) - 1, 0) // _LENGTH
    shape = count, _LENGTH
    size = count * _LENGTH
    return found[:size].view(shape), found[1 : size + 1].view(shape)
