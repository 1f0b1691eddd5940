"""All benchmarks of the manual, by the names of their files in ``docs/results``."""

from pathlib import Path

from .comparison import COMPARISON
from .cross_device import CROSS_DEVICE
from .deployment import OVERHEAD, SLOW_LINKS
from .families_long import FAMILIES_ON_RAY
from .fine_tuning import EXAMPLE, PRETRAINED
from .first_messages import PRETRAINED_CNNS
from .fresh_processes import FRESH_PROCESSES
from .large_deployment import LARGE_DEPLOYMENT
from .large_training import LARGE_TRAINING
from .no_feedback import NO_FEEDBACK
from .precise import PRECISE
from .privacy import PRIVACY
from .ram import RAM
from .results import FOLDER, Results
from .sampled import SAMPLED
from .secure import SECURE
from .short_runs import SHORT_RUNS
from .tables import TABLES
from .tradeoff import SIMULATED_TRADEOFF
from .training import TRAINING
from .whole_runs import WHOLE_RUNS

BENCHMARKS = {
    "comparison": COMPARISON,
    "training": TRAINING,
    "short-runs": SHORT_RUNS,
    "large-training": LARGE_TRAINING,
    "sampled": SAMPLED,
    "cross-device": CROSS_DEVICE,
    "precise": PRECISE,
    "tables": TABLES,
    "large-models": RAM,
    "pretrained": PRETRAINED,
    "pretrained-cnns": PRETRAINED_CNNS,
    "example": EXAMPLE,
    "no-feedback": NO_FEEDBACK,
    "privacy": PRIVACY,
    "secure": SECURE,
    "tradeoff": SIMULATED_TRADEOFF,
    "families-long": FAMILIES_ON_RAY,
    "whole-runs": WHOLE_RUNS,
    "overhead": OVERHEAD,
    "slow-links": SLOW_LINKS,
    "fresh-processes": FRESH_PROCESSES,
    "large-deployment": LARGE_DEPLOYMENT,
}


def load_results(name: str, folder: Path = FOLDER) -> Results:
    """Return the stored runs of a benchmark."""
    return Results(folder / f"{name}.json", BENCHMARKS[name])
