"""Extreme settings in a spec string cannot hang or crash a client."""

import json
import subprocess
import sys

from tests.support.sources import ROOT

_CHILD = """
import json, sys, time, torch
from dataclasses import fields
from typing import get_args
import fl_lowrank as fll
from fl_lowrank.errors import CompressionError
from fl_lowrank.types import format_setting
from tests.support.processes import limit_memory
from tests.support.instances import INSTANCES

torch.set_num_threads(1)
INTS = [0, -1, 1, 2, 65, 2**16, 2**31 - 1, 2**31, 2**53 + 1, 2**63 - 1, 2**63, 2**64,
        10**30, 10**400]
FLOATS = [0.0, -1.0, 5e-324, 1e-300, 1e-30, 1e-9, 0.01, 0.5, 1.0 - 2**-53, 1.0,
          1 + 2**-52, 2.0, 7.9, 1e9, 1e30, 1e300, 1.7e308]
x = torch.randn(24, 18, generator=torch.Generator().manual_seed(0))

def answer(text):
    begin = time.process_time()
    try:
        c = fll.parse(text)
        c.guarantee(x.shape)
        payload, _ = c.encode(x, c.init(x.shape), fll.rng.stream(0))
        fll.decode(fll.unpack(fll.pack(payload)))
    except CompressionError:
        found = "refused"
    except BaseException as error:
        return f"{text}: {error!r}"
    else:
        found = "obeyed"
    seconds = time.process_time() - begin
    return found if seconds < 10.0 else f"{text}: took {seconds} s"

texts = {}
for c in {type(c): c for c in INSTANCES if c.name != "then"}.values():
    given = {f.name: getattr(c, f.name) for f in fields(c)}
    for f in fields(c):
        takes = get_args(f.type) or [f.type]
        extremes = INTS if int in takes else FLOATS + INTS if float in takes else []
        for extreme in extremes:
            alone = {f.name: extreme}
            for settings in (given | alone, alone):
                parts = (
                    f"{k}={format_setting(v)}"
                    for k, v in settings.items() if v is not None
                )
                texts[f"{c.name}({', '.join(parts)})"] = c.name
for c in INSTANCES:
    answer(str(c))  # so that libraries are loaded
limit_memory(64 << 20)
answers = {text: answer(text) for text in texts}
print(json.dumps([[texts[text], found] for text, found in answers.items()]))
"""


def test_extreme_settings_are_accepted_or_rejected_cleanly() -> None:
    """Tries extreme values for every numeric setting of every compressor.

    Each runs on a tensor of 432 entries, and must finish or raise a `CompressionError`
    within 64 MiB and 10 seconds.
    """
    child = subprocess.run(
        [sys.executable, "-c", _CHILD],
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
        cwd=ROOT,
    )
    assert child.returncode == 0, child.stderr
    answers = json.loads(child.stdout)
    wrong = [found for _, found in answers if found not in ("refused", "obeyed")]
    assert not wrong, "\n".join(wrong[:20])
    for answer in ("refused", "obeyed"):
        assert sum(found == answer for _, found in answers) > 300
    numeric = {name for name, _ in answers}
    assert {"topk", "sketch", "md_greedy", "spherical", "budget", "eden"} <= numeric
    assert len(numeric) > 25
