"""Write the missing golden files; existing ones are never changed.

If the encoder produces other bytes but the old ones still decode, move the file to
``superseded`` and run this again. If the old bytes no longer decode, the format needs a
new version number in `fl_lowrank.wire`, and files with new names.
"""

from tests.golden.cases import CASES, write

for case in CASES:
    if not case.path.exists():
        write(case)
        print(f"wrote {case.path.name}")
