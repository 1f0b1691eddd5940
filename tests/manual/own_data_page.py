"""The programs of the manual's page on one's own data."""

import re
from pathlib import Path

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits

from tests.support.sources import ROOT

PAGE = (ROOT / "docs" / "how-to" / "own-data.md").read_text("utf-8")
PROGRAMS = ROOT / "examples" / "own-data"
NPZ, IMAGES = re.findall(
    r"```python\n([^`]*)```\s+```sh\nfl-lowrank simulate (.*?)\n", PAGE, re.DOTALL
)


def prepare_images():
    code, command = IMAGES
    Path("task.py").write_text(code)
    digits = load_digits(n_class=4)
    for index, label in enumerate(digits.target[:200]):
        folder = Path("images", f"digit {label}")
        folder.mkdir(parents=True, exist_ok=True)
        pixels = (15 * digits.images[index]).astype(np.uint8)
        Image.fromarray(pixels).save(folder / f"{index}.png")
    return [*command.split(), "--num-clients", "3"]
