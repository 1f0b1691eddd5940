"""Count the traffic of a model with frozen parameters against an ordinary app.

The simulation's messages hold the whole model. An ordinary app sends frozen parameters
once to each client and never back, so their other copies must not count as savings.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from fl_lowrank.strategies import Ledger
from fl_lowrank.strategies.reporting.formatting import Traffic

from ..storage.results import FROZEN, NUM_SERVED, Round

#: The key that `discount_frozen` adds to a round: the models that clients received.
NUM_MODELS = "num_models"
FROZEN_NOTE = (
    "Uncompressed traffic is counted as in an ordinary app, which sends the frozen "
    "parameters once to each client, and never back."
)
_SENT_KEYS = {"up": ["bytes_up"], "down": ["bytes_down", "bytes_down_evaluate"]}


def measure_frozen_share(config: Mapping[str, Any]) -> float:
    """Return the share of a model's bytes that is frozen; 0 if it was not recorded."""
    frozen = config.get(FROZEN)
    return frozen["bytes"] / frozen["model_bytes"] if frozen else 0.0


def list_frozen(config: Mapping[str, Any]) -> list[str]:
    """Return the names of the frozen parameters in a config.json."""
    return list(config.get(FROZEN, {}).get("arrays", ()))


def discount_frozen(rounds: Sequence[Round], config: Mapping[str, Any]) -> list[Round]:
    """Remove the copies of frozen parameters that an ordinary app would not send.

    They leave the uncompressed sizes. They also leave the bytes of a direction that is
    not compressed, which then stands for the ordinary app.
    """
    if not (share := measure_frozen_share(config)):
        return list(rounds)
    size = config[FROZEN]["bytes"]

    def total(*keys: str) -> float:
        return float(sum(entry.get(key, 0) for entry in rounds for key in keys))

    def read_models(entry: Round, direction: str) -> float:
        dense = f"bytes_{direction}_dense"
        return float(entry.get(dense, 0) - entry.get(f"{dense}_moments", 0))

    is_plain = {
        direction: total(*keys) - total(f"bytes_{direction}_moments")
        >= sum(read_models(entry, direction) for entry in rounds)
        for direction, keys in _SENT_KEYS.items()
    }
    discounted, num_served = [], 0
    for entry in map(dict, rounds):
        num_new = max(entry.get(NUM_SERVED, 0) - num_served, 0)
        num_served += num_new
        entry[NUM_MODELS] = read_models(entry, "down") * share / size
        copies = {
            "up": share * read_models(entry, "up"),
            "down": max(share * read_models(entry, "down") - num_new * size, 0),
        }
        for direction, extra in copies.items():
            if extra:
                entry[f"bytes_{direction}_dense"] -= extra
                if is_plain[direction]:
                    _discount_sent(entry, direction, extra, share)
        discounted.append(entry)
    return discounted


def count_traffic(frozen: Mapping[str, Any], ledger: Ledger) -> Traffic:
    """Count a run's bytes for its log, as `discount_frozen` does for the report."""
    sums = Counter({NUM_SERVED: len(ledger.clients)})
    for entry in ledger.rounds():
        sums.update({k: int(x) for k, x in entry.items() if k.startswith("bytes_")})
    (total,) = discount_frozen([sums], {FROZEN: frozen})
    up, down = (
        (round(sum(total[key] for key in keys)), round(total[f"bytes_{name}_dense"]))
        for name, keys in _SENT_KEYS.items()
    )
    return up, down


def _discount_sent(entry: Round, direction: str, extra: float, share: float) -> None:
    """Subtract bytes from a round's messages, first from those for evaluation."""
    entry[f"bytes_{direction}_socket"] -= extra
    if direction == "down":
        evaluated = min(share * entry["bytes_down_evaluate"], extra)
        entry["bytes_down_evaluate"] -= evaluated
        extra -= evaluated
    entry[f"bytes_{direction}"] -= extra
