"""Train small apps with compression and with plain Flower, and compare their losses.

Exit with 1 if an app fails, or is worse than in a given commit.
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
from pathlib import Path

import torch

from tests.trained.apps import APPS
from tests.trained.scoring import Score, score_app

ROOT = Path(__file__).resolve().parents[2]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.trained", description=__doc__)
    parser.add_argument(
        "words",
        nargs="*",
        metavar="WORD",
        help="run the apps whose names have all words; 'late,personal' means either",
    )
    parser.add_argument("--seed", type=int, default=0, help="of data and sampling")
    parser.add_argument(
        "--against", metavar="COMMIT", help="list the apps that were better there"
    )
    for link in ("--uplink", "--downlink"):
        parser.add_argument(link, metavar="SPEC", help="instead of the default")
    parser.add_argument("--json", action="store_true", help="print only the scores")
    arguments = parser.parse_args()
    choices = [set(word.split(",")) for word in arguments.words]
    arguments.names = [n for n in APPS if all(c & set(n.split()) for c in choices)]
    if not arguments.names:
        known = ", ".join(sorted({word for name in APPS for word in name.split()}))
        parser.error(f"no app has all of {arguments.words}; choose fewer, of {known}")
    return arguments


def try_app(name: str, arguments: argparse.Namespace) -> Score:
    """Score an app; an exception becomes its failure, so that the others still run."""
    specs = {"uplink": arguments.uplink, "downlink": arguments.downlink}
    settings = {link: spec for link, spec in specs.items() if spec}
    try:
        return score_app(APPS[name], arguments.seed, **settings)
    except Exception as error:
        return Score(failure=f"{type(error).__name__}: {error}")


def score_commit(commit: str) -> dict[str, Score]:
    """Run this command on the library of a commit, with our tests.

    The commit's own `Pairing` runs them, since only that one fits its library. The apps
    seed their data, batches and sampling themselves, so the runs stay paired.
    """
    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder, "commit.zip")
        git = ["git", "archive", "--output", archive, commit, ":!tests"]
        if subprocess.run(git, cwd=ROOT).returncode:
            sys.exit(2)  # git has printed the reason
        shutil.unpack_archive(archive, folder)
        if not any(Path(folder, "compare").rglob("pairing.py")):
            sys.exit(f"expected release 0.9 or a later commit, found {commit}")
        shutil.copytree(ROOT / "tests", Path(folder, "tests"))
        output = subprocess.check_output(
            [sys.executable, "-m", "tests.trained", "--json", *sys.argv[1:]],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": folder},
        )
    return {name: Score(**fields) for name, fields in json.loads(output).items()}


def main() -> int:
    arguments = parse_arguments()
    torch.set_num_threads(1)
    logging.disable()
    gc.freeze()  # Flower collects garbage with every message
    if arguments.json:
        print(json.dumps({n: vars(try_app(n, arguments)) for n in arguments.names}))
        return 0
    old = score_commit(arguments.against) if arguments.against else {}
    failed = set()
    worse = []
    for name in arguments.names:
        score = try_app(name, arguments)
        verdict = "ok" if score.is_good else "FAILED"
        print(f"{verdict:7}{name:50}{score}", flush=True)
        if not score.is_good:
            failed.add(name)
        if old and (aspects := " and ".join(score.list_regressions(old[name]))):
            worse.append(f"{name}: {aspects}\n  was {old[name]}\n  is  {score}")
    print(f"{len(failed)} of {len(arguments.names)} failed")
    if old:
        print(f"{len(worse)} got worse since {arguments.against}", *worse, sep="\n")
    return int(bool(failed or worse))


if __name__ == "__main__":
    sys.exit(main())
