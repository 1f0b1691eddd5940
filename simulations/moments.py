"""Alias of ``fl-lowrank simulate moments``, kept for compatibility."""

from __future__ import annotations

import sys

from .papers.moments.main import main

if __name__ == "__main__":
    sys.exit(main())
