"""Alias of ``fl-lowrank simulate lossy``, kept for compatibility."""

from __future__ import annotations

import sys

from .papers.lossy.main import main

if __name__ == "__main__":
    sys.exit(main())
