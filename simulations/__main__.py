"""``python -m simulations``: the same as ``fl-lowrank simulate``, in a clone."""

from __future__ import annotations

import sys

from .main import start

if __name__ == "__main__":
    sys.exit(start(sys.argv[1:]))
