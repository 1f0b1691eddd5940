"""``python -m simulations``: the same as ``fl-lowrank simulate``, in a clone."""

import sys

from .main import start

if __name__ == "__main__":
    sys.exit(start(sys.argv[1:]))
