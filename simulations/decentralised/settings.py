"""The settings of one decentralised run, declared once."""

import dataclasses
from collections.abc import Callable
from typing import Any

from fl_lowrank.parsing import numbers
from fl_lowrank.parsing.names import find
from fl_lowrank.parsing.values import is_none
from fl_lowrank.research.mixing.weights import RULES

from ..common.devices import DEVICES
from ..errors import SimulationError
from ..local.augmentation import AUGMENT_HELP, AUGMENTATIONS
from ..settings.options import option
from ..task import TaskSettings

#: Settings that belong to one method, and are rejected with the other. `weights` has no
#: effect with gossip, but is allowed so that it can be set for a complete experiment.
_ONLY_FOR = {
    "gossip_edges": "gossip",
    "gossip_draw": "gossip",
    "mix_periods": "consensus",
}


def _compressor(text: str) -> str:
    return "none" if is_none(text) else text


def _device(text: str) -> str:
    """Accept the usual names in any spelling; others go to PyTorch unchanged."""
    return find(text, DEVICES) or text


@dataclasses.dataclass(frozen=True, kw_only=True)
class DecentralisedSettings(TaskSettings):
    """The settings of one run; each flag is a field name with hyphens."""

    topology: str = option(
        "cycle:4",
        "Communication graph, such as cycle:4 or torus:6x6. complete:1 trains a "
        "single model.",
    )
    weights: str = option(
        "metropolis", "Rule that sets the mixing weights of the edges.", choices=RULES
    )
    method: str = option(
        "consensus",
        "consensus: mix over every edge whose two clients are due to mix; gossip: mix "
        "over randomly drawn edges.",
        choices=("consensus", "gossip"),
    )
    mix_every: int = option(
        1, "Number of steps between two mixing operations.", least=1
    )
    train_periods: str = option(
        "",
        "Number of steps between two batches, per client, such as 1,1,2,2; larger "
        "values model slower clients. A shorter list is repeated, and an empty one "
        "means 1. Each client's dataset size is proportional to 1 / period.",
    )
    mix_periods: str = option(
        "",
        "Number of steps between two mixing operations, per client; replaces "
        "mix-every.",
    )
    gossip_edges: int = option(
        4, "Number of edges that gossip draws per mixing operation.", least=1
    )
    gossip_draw: str = option(
        "replacement",
        "How gossip draws edges. replacement: independently, and mixed in sequence; "
        "matching: edges without a common vertex, as many as possible up to "
        "gossip-edges.",
        choices=("replacement", "matching"),
    )
    compressor: str = option(
        "none",
        "Spec string of the compressor for the clients' messages; none sends "
        "uncompressed models.",
        read=_compressor,
    )
    gamma: float = option(
        0.0,
        "Consensus step size with a compressor (CHOCO-Gossip); 0 tunes it before "
        "training.",
        least=0,
    )
    epochs: int = option(10, "Number of passes over the training data.", least=1)
    max_steps: int = option(
        0, "Maximum number of steps; 0 trains for all epochs.", least=0
    )
    batch_size: int = option(16, "Batch size of each client.", least=1)
    lr: float = option(0.05, "Learning rate of the clients' SGD.", least=0)
    momentum: float = option(
        0.9, "Momentum of the clients' SGD; momentum buffers are not mixed.", least=0
    )
    weight_decay: float = option(0.0, "Weight decay of the clients' SGD.", least=0)
    augment: str = option("none", AUGMENT_HELP, choices=AUGMENTATIONS)
    lr_scaling: str = option(
        "none",
        "linear multiplies the learning rate by the number of clients.",
        choices=("none", "linear"),
    )
    warmup_epochs: float = option(
        1.0, "Number of epochs of linear learning-rate warm-up.", least=0
    )
    milestones: str = option(
        "",
        "Fractions of the run, such as 0.5,0.75, at which the learning rate is "
        "divided by 10.",
    )
    precision: str = option(
        "float32",
        "Dtype of matrix multiplications in training; float64 also applies to "
        "parameters and data.",
        choices=("float32", "bfloat16", "float64"),
    )
    statistics: str = option(
        "mixed",
        "BatchNorm running statistics are either mixed with the parameters, or "
        "recomputed from each client's own data before evaluation.",
        choices=("mixed", "recomputed"),
    )
    evaluate_every: int = option(
        1, "Epochs between evaluations of all clients.", least=1
    )
    device: str = option(
        "auto", "PyTorch device; auto uses a GPU if one is available.", read=_device
    )
    seed: int = option(
        0,
        "Seed of the initial weights, the partition, batches, gossip edges and "
        "compressors.",
        least=0,
    )
    out: str = option("", "Results folder; if empty, no files are written.")

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.method == "gossip" and self.compressor != "none":
            raise SimulationError(
                "--compressor requires --method consensus, found gossip: compressed "
                "consensus must send each message to all neighbours."
            )
        for name, method in _ONLY_FOR.items():
            value = getattr(self, name)
            if self.method != method and value != getattr(type(self), name):
                raise SimulationError(
                    f"{flag(name)} requires --method {method}, found {value!r} with "
                    f"--method {self.method}."
                )
        if self.gamma > 1.0 or (self.gamma and self.compressor == "none"):
            raise SimulationError(
                "--gamma must be at most 1 (0 tunes it) and requires a --compressor, "
                f"found {self.gamma:g} with --compressor {self.compressor!r}."
            )
        if any(not 0.0 < share < 1.0 for share in self.milestone_shares()):
            raise SimulationError(
                f"--milestones must be between 0 and 1, found {self.milestones!r}."
            )

    def periods_to_train(self, num_clients: int) -> list[int]:
        """Return each client's number of steps between two batches."""
        return _periods("train_periods", self.train_periods or "1", num_clients)

    def periods_to_mix(self, num_clients: int) -> list[int]:
        """Return each client's number of steps between two mixing operations."""
        text = self.mix_periods or str(self.mix_every)
        return _periods("mix_periods", text, num_clients)

    def milestone_shares(self) -> list[float]:
        """Return the fractions of the run at which the learning rate drops."""
        return _numbers("milestones", self.milestones, numbers.parse_float)


def flag(name: str) -> str:
    """Return the command-line flag of a field."""
    return "--" + name.replace("_", "-")


def _periods(name: str, text: str, num_clients: int) -> list[int]:
    found = _numbers(name, text, numbers.parse_int)
    if min(found, default=0) < 1 or len(found) > num_clients:
        raise SimulationError(
            f"{flag(name)} must be at most {num_clients} numbers of at least 1, one "
            f"for each client, found {text!r}."
        )
    return [found[i % len(found)] for i in range(num_clients)]


def _numbers(name: str, text: str, read: Callable[[str], Any]) -> list[Any]:
    try:
        return numbers.parse_number_list(text, read)
    except ValueError as error:
        raise SimulationError(
            f"{flag(name)} must be comma-separated numbers, found {text!r}; {error}."
        ) from None
