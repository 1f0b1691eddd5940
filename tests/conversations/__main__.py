"""Check whether clients and server still exchange the same bytes in small test runs.

Without options, print one line for each run, with a hash of all its messages.
"""

import argparse
import gc
import json
import logging
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import torch

import clients
import fl_lowrank
import simulations
import strategies
from tests.conversations.entered import ROUND, entered
from tests.conversations.golden import COMMAND, write
from tests.conversations.listening import record_transcript, summary
from tests.conversations.trainings import TRAININGS

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def main() -> int:
    """Run the command and return the exit code."""
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help=f"any of {', '.join(TRAININGS)} (default: all)",
    )
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument(
        "--against",
        metavar="COMMIT",
        help="also run that commit and print the differences; exit with 1 if any",
    )
    actions.add_argument(
        "--write", action="store_true", help="rewrite the hashes in golden.json"
    )
    actions.add_argument(
        "--json", action="store_true", help="print a line for each message, as JSON"
    )
    actions.add_argument(
        "--functions",
        action="store_true",
        help=f"print the library functions called in round {ROUND}, by file; only "
        "for runs that use Compressed on the Message API",
    )
    arguments = parser.parse_args()
    if arguments.write and arguments.names:
        parser.error(
            f"--write updates all runs, found {', '.join(arguments.names)}; omit NAME"
        )
    names = arguments.names or list(TRAININGS)
    if unknown := set(names) - TRAININGS.keys():
        parser.error(
            f"expected a NAME among {', '.join(TRAININGS)}; found {', '.join(unknown)}"
        )
    for package in (clients, fl_lowrank, simulations, strategies):
        if ROOT not in Path(str(package.__file__)).resolve().parents:
            parser.error(
                f"expected {package.__name__} of {ROOT}, found {package.__file__}; run "
                "this in the top folder of the checkout"
            )
    if arguments.against:
        return compare(arguments.against, names)
    torch.set_num_threads(1)
    logging.disable()
    gc.freeze()  # Flower collects garbage with every message
    if arguments.write:
        write()
    elif arguments.functions:
        for name in names:
            show_functions(name)
    elif arguments.json:
        print(json.dumps({name: transcript_or_error(name) for name in names}))
    else:
        for name in names:
            print(f"{name:24}{summary(record_transcript(TRAININGS[name]))}", flush=True)
    return 0


def show_functions(name: str) -> None:
    """Print the functions that one round calls, by file, followed by the total."""
    files = entered(TRAININGS[name])
    for file, functions in sorted(files.items(), key=lambda item: -len(item[1])):
        print(f"{len(functions):4} {file}: {', '.join(functions)}")
    num_functions = sum(map(len, files.values()))
    print(f"{name}: {num_functions} functions in {len(files)} files")


def transcript_or_error(name: str) -> list[str]:
    """Return the transcript of a run, or its error message."""
    try:
        return record_transcript(TRAININGS[name])
    except Exception as error:
        return [f"{type(error).__name__}: {error}"]


def compare(commit: str, names: Sequence[str]) -> int:
    """Compare the runs of a commit and of this tree; return 1 if any differs."""
    with temporary_checkout(commit) as tree:
        processes = [start_in(folder, names) for folder in (tree, ROOT)]
        outputs = [process.communicate()[0] for process in processes]
    if any(process.returncode for process in processes):
        return 2
    before, after = map(json.loads, outputs)
    num_different = 0
    for name in names:
        difference = first_difference(before[name], after[name])
        num_different += bool(difference)
        # The transcript of a failed run is a single line with the error.
        equal = summary(after[name]) if len(after[name]) > 1 else after[name][0]
        print(f"{name:24}{difference or f'equal, {equal}'}")
    print(f"{num_different} of {len(names)} differ from {commit}")
    return int(num_different > 0)


def first_difference(before: Sequence[str], after: Sequence[str]) -> str:
    """Describe the first message that differs; return an empty string if none does."""
    for number, (old, new) in enumerate(zip(before, after, strict=False), 1):
        if old != new:
            return f"differs from message {number} on\n  was {old}\n  is  {new}"
    if len(before) != len(after):
        return f"has {len(after)} messages, had {len(before)}"
    return ""


@contextmanager
def temporary_checkout(commit: str) -> Iterator[Path]:
    """Yield a temporary checkout of a commit, with the test runs of this tree."""
    git = ["git", "-C", str(ROOT), "worktree"]
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder, "tree")
        added = subprocess.run([*git, "add", "--quiet", "--detach", tree, commit])
        if added.returncode:
            sys.exit(2)  # git has printed the reason
        try:
            shutil.copytree(HERE.parent, tree / "tests", dirs_exist_ok=True)
            yield tree
        finally:
            subprocess.run([*git, "remove", "--force", tree], check=True)


def start_in(tree: Path, names: Sequence[str]) -> subprocess.Popen[str]:
    """Start this command in a checkout, importing that checkout's packages."""
    return subprocess.Popen(
        [sys.executable, "-m", "tests.conversations", "--json", *names],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(tree)},
        stdout=subprocess.PIPE,
        encoding="utf-8",
    )


if __name__ == "__main__":
    sys.exit(main())
