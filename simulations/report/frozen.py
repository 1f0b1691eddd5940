"""The reference for the ratios of a model with frozen parameters.

The simulation's messages hold the whole model. An ordinary app sends frozen parameters
once to each client and never back, so their other copies must not count as savings.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from fl_lowrank.strategies import Ledger
from fl_lowrank.strategies.reporting.formatting import Traffic

from ..storage.results import FROZEN, NUM_SERVED, Round

#: Keys that `add_references` adds to a round: the models that clients received, and the
#: estimated downlink bytes of the frozen parameters for clients without a model.
NUM_MODELS = "num_models"
FIRST_COPIES = "bytes_down_frozen"
FROZEN_NOTE = (
    "The ratios refer to an ordinary app, which sends the frozen parameters once to "
    "each client, and never back. An uncompressed row may send them in every round, "
    "and thus more than that app."
)


def measure_frozen_share(config: Mapping[str, Any]) -> float:
    """Return the share of a model's bytes that is frozen; 0 if it was not recorded."""
    frozen = config.get(FROZEN)
    return frozen["bytes"] / frozen["model_bytes"] if frozen else 0.0


def list_frozen(config: Mapping[str, Any]) -> list[str]:
    """Return the names of the frozen parameters in a config.json."""
    return list(config.get(FROZEN, {}).get("arrays", ()))


def add_references(rounds: Sequence[Round], config: Mapping[str, Any]) -> list[Round]:
    """Add to each round the bytes that an ordinary app would send in each direction."""
    if not (share := measure_frozen_share(config)):
        return list(rounds)
    size = config[FROZEN]["bytes"]
    extended, num_served = [], 0
    for entry in rounds:
        num_new = max(entry.get(NUM_SERVED, 0) - num_served, 0)
        num_served += num_new
        up, down = (entry.get(f"bytes_{x}_dense", 0) for x in ("up", "down"))
        frozen_up = share * (up - entry.get("bytes_up_dense_moments", 0))
        frozen_down = share * (down - entry.get("bytes_down_dense_moments", 0))
        sent = entry.get("bytes_down", 0) + entry.get("bytes_down_evaluate", 0)
        added = {
            "bytes_up_reference": up - frozen_up,
            "bytes_down_reference": down - max(frozen_down - num_new * size, 0),
            NUM_MODELS: frozen_down / size,
            FIRST_COPIES: min(share * sent, num_new * size),
        }
        extended.append(entry | added)
    return extended


def count_traffic(frozen: Mapping[str, Any], ledger: Ledger) -> Traffic:
    """Return a run's bytes and their reference for its log, as in the report."""
    sums = Counter({NUM_SERVED: len(ledger.clients)})
    for entry in ledger.rounds():
        sums.update({k: int(x) for k, x in entry.items() if k.startswith("bytes_")})
    (total,) = add_references([dict(sums)], {FROZEN: frozen})
    down = sums["bytes_down"] + sums["bytes_down_evaluate"]
    return (
        (sums["bytes_up"], round(total["bytes_up_reference"])),
        (down, round(total["bytes_down_reference"])),
    )
