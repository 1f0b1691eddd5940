"""Read and write ``golden.json``, the hashes of runs that are equal on all CPUs."""

import json
from pathlib import Path

from tests.conversations.listening import record_transcript, summary
from tests.conversations.trainings import ROUNDED, TRAININGS

PATH = Path(__file__).with_name("golden.json")
COMMAND = "python -m tests.conversations"
NAMES = [name for name in TRAININGS if name not in ROUNDED]


def read() -> dict[str, str]:
    found: dict[str, str] = json.loads(PATH.read_text("utf-8"))
    return found


def write() -> None:
    found = {name: summary(record_transcript(TRAININGS[name])) for name in NAMES}
    PATH.write_text(json.dumps(found, indent=1) + "\n", "utf-8", newline="\n")
