"""Alias of ``fl-lowrank simulate report``, kept for compatibility."""

from __future__ import annotations

import sys

from ..report.main import main

if __name__ == "__main__":
    sys.exit(main())
