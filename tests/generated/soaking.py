"""What the two commands of ``make soak`` share."""

import argparse
import math
import secrets
import sys
import traceback
from pathlib import Path

from tests.generated.properties.compare import Violation


def parse_arguments(description: str) -> argparse.Namespace:
    """Parse the command line; ``minutes`` and ``count`` are both limits."""
    parser = argparse.ArgumentParser(prog="make soak", description=description)
    parser.add_argument("--minutes", type=float, help="10 unless --count is given")
    parser.add_argument("--count", type=int, help="the number of federations")
    parser.add_argument("--seed", default=secrets.token_hex(3), help="default: random")
    parser.add_argument("--no-shrink", action="store_true", help="saves minutes")
    parser.add_argument("--exitfirst", action="store_true", help="end at a failure")
    arguments = parser.parse_args()
    arguments.minutes = arguments.minutes or (math.inf if arguments.count else 10.0)
    arguments.count = arguments.count or sys.maxsize
    return arguments


def classify_failure(error: Exception) -> str:
    if isinstance(error, Violation):
        return error.kind
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}"
