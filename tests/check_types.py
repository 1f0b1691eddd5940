"""Run mypy on the sources in the wheel's layout: ``python -m tests.check_types``.

In a clone, an import hook finds modules such as `fl_lowrank.strategies.ledger`, so mypy
would know nothing about them. Errors name the files of the clone.
"""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
#: A fixed folder lets mypy reuse its cache.
LAYOUT = ROOT / ".mypy_cache" / "wheel"


def main() -> int:
    config = ROOT / "pyproject.toml"
    build = tomllib.loads(config.read_text("utf-8"))["tool"]["hatch"]["build"]
    moved = build["targets"]["wheel"]["sources"]
    shutil.rmtree(LAYOUT / "fl_lowrank", ignore_errors=True)
    ignore = shutil.ignore_patterns("__pycache__", "*.pyi")
    for source, target in ({"fl_lowrank": "fl_lowrank"} | moved).items():
        shutil.copytree(
            ROOT / source, LAYOUT / target, ignore=ignore, dirs_exist_ok=True
        )
    command = [sys.executable, "-m", "mypy", "--config-file", config, "fl_lowrank"]
    done = subprocess.run(command, cwd=LAYOUT, stdout=subprocess.PIPE, text=True)
    output = done.stdout
    for source, target in moved.items():
        output = output.replace(str(Path(target)), source)
    print(output, end="")
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
