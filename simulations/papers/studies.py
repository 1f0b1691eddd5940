"""The papers, by their names on the command line."""

from collections.abc import Mapping

from .consensus import CONSENSUS
from .federated import FEDERATED
from .importance.study import IMPORTANCE
from .low_rank import LOW_RANK
from .moments.study import MOMENTS
from .optimal import OPTIMAL
from .study import Study

STUDIES: Mapping[str, Study] = {
    "importance": IMPORTANCE,
    "optimal": OPTIMAL,
    "low-rank": LOW_RANK,
    "moments": MOMENTS,
    "consensus": CONSENSUS,
    "federated": FEDERATED,
}
