"""Find the library functions that one round of a run calls."""

import os
import sys
import threading
from collections import defaultdict
from pathlib import Path
from types import FrameType
from unittest.mock import patch

from strategies import Compressed
from tests.conversations.listening import record_transcript
from tests.conversations.trainings import Training

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("fl_lowrank", "clients", "strategies")
#: By this round, all spec strings are parsed and all clients are known.
ROUND = 3


def entered(training: Training) -> dict[str, list[str]]:
    """Return the functions that one round of a `Compressed` run calls, by file."""
    folders = tuple(str(ROOT / package) + os.sep for package in PACKAGES)
    functions = defaultdict(set)
    current = 0
    configure = Compressed.configure_train

    def track_round(self, server_round, *rest):
        nonlocal current
        current = server_round
        return configure(self, server_round, *rest)

    def profile(frame: FrameType, event: str, _) -> None:
        code = frame.f_code
        if (
            current == ROUND
            and event == "call"
            and code.co_filename.startswith(folders)
            and not code.co_name.startswith("<")
        ):
            functions[code.co_filename].add((code.co_firstlineno, code.co_qualname))

    with patch.object(Compressed, "configure_train", track_round):
        threading.setprofile(profile)
        sys.setprofile(profile)
        try:
            record_transcript(training)
        finally:
            sys.setprofile(None)
            threading.setprofile(None)
    return {
        str(Path(file).relative_to(ROOT)): [name for _, name in sorted(names)]
        for file, names in sorted(functions.items())
    }
