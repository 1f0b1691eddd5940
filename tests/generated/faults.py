"""Puts one-line faults into a copy of the library, and counts those that are caught."""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
FAULTS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))["fault"]
_FOLDERS = "fl_lowrank", "clients", "strategies", "tests"


def insert_fault(fault: dict[str, str]) -> str:
    """Return the source of a fault's file, with the fault."""
    source = (ROOT / fault["file"]).read_text("utf-8")
    assert source.count(fault["old"]) == 1, f"adapt to the code: {fault['name']}"
    return source.replace(fault["old"], fault["new"])


def find_failure(fault: dict[str, str] | None, count: int) -> str | None:
    """Run generated federations with a fault; describe their first failure."""
    with tempfile.TemporaryDirectory() as copy:
        for folder in _FOLDERS:
            shutil.copytree(ROOT / folder, Path(copy, folder))
        shutil.copy(ROOT / "pyproject.toml", copy)
        if fault is not None:
            Path(copy, fault["file"]).write_text(insert_fault(fault), "utf-8")
        if fault is not None and "tests" in fault:
            return _find_failed_test(fault["tests"], copy)
        options = f"--count {count} --seed faults --no-shrink --exitfirst".split()
        command = [sys.executable, "-m", "tests.generated", *options]
        output = subprocess.run(
            command, cwd=copy, capture_output=True, text=True
        ).stdout
    (num_apps,) = re.findall(r"^(\d+) federations", output, re.MULTILINE)
    kinds = re.findall(r"^FAILED \d+ times: (.*)", output, re.MULTILINE)
    return f"{kinds[0]}, within {num_apps} federations" if kinds else None


def _find_failed_test(path: str, copy: str) -> str | None:
    command = [sys.executable, "-m", "pytest", "-q", "--exitfirst", path]
    output = subprocess.run(command, cwd=copy, capture_output=True, text=True).stdout
    return next(iter(re.findall(r"^FAILED (\S+)", output, re.MULTILINE)), None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=800, help="federations per fault")
    parser.add_argument("numbers", type=int, nargs="*", help="of faults; default: all")
    arguments, caught = parser.parse_args(), 0
    if failure := find_failure(None, arguments.count):
        sys.exit(f"The library fails without a fault: {failure}")
    numbers = arguments.numbers or range(len(FAULTS))
    for number in numbers:
        failure = find_failure(FAULTS[number], arguments.count)
        print(f"{number}. {FAULTS[number]['name']}: {failure or 'MISSED'}", flush=True)
        caught += failure is not None
    print(f"caught {caught} of {len(numbers)}")
    sys.exit(caught < len(numbers))


if __name__ == "__main__":
    main()
