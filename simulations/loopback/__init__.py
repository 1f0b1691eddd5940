"""Former name of `fl_lowrank.tools.testing`, kept for compatibility."""

from __future__ import annotations

from fl_lowrank.tools.testing import *  # noqa: F403
from fl_lowrank.tools.testing import __all__ as __all__
