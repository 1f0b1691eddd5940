"""The run config: all settings of a run, declared once.

``[tool.flwr.app.config]`` in pyproject.toml repeats the keys and their defaults,
because Flower rejects keys that are not listed there.
"""

import dataclasses
import functools
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

from fl_lowrank import feedback
from fl_lowrank.defaults import (
    AUTO,
    PRESETS,
    is_auto,
    resolve_downlink_setting,
    selects_default_downlink,
)
from fl_lowrank.limits import parse_limit
from fl_lowrank.parsing import names, values
from fl_lowrank.parsing.rules import resolve_auto
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.schedules import Cosine

from .common.devices import DEVICES
from .data import DATASETS, LOCAL, NATURAL, PARTITIONS, Partitioning
from .data.custom import FORMS, LOADING_ADVICE, LOCAL_TABLE_ERROR
from .data.partition import HALVES, HELD_OUT_FRACTION
from .errors import SimulationError
from .local.augmentation import AUGMENT_HELP, AUGMENTATIONS
from .local.training import OPTIMIZERS, PRECISIONS
from .models import MODELS
from .settings import options
from .settings.sources import find_file, is_table
from .task import TaskSettings

PROJECT_FOLDER = Path(__file__).resolve().parent.parent
#: The keys that may name the user's own file or module.
SOURCE_KEYS = ("dataset", "model", "strategy")
LIMIT_KEYS = ("upload-limit", "download-limit")
NO_LIMIT = "none"
#: The keys that apps and result folders of earlier releases lack, with their behavior.
ADDED_KEYS = {
    "held-out": 0.1,
    "weight-decay": 0.0,
    "augment": "none",
    "proximal-mu": 0.01,
    **dict.fromkeys(LIMIT_KEYS, NO_LIMIT),
    "limited-fraction": 1.0,
    "lr-decay": 1.0,
    "max-grad-norm": 0.0,
}
#: No number in the run config may exceed this, unless its option sets another limit.
option = functools.partial(options.option, most=1e9)


# Cached, since clients read the run config with every message.
@functools.cache
def _uplink(text: str) -> str:
    if values.is_none(text, empty=False):
        return "none"
    return _spec_string(text)


@functools.cache
def _downlink(text: str) -> str:
    if selects_default_downlink(text):
        return "true"
    found = resolve_downlink_setting(text)
    return "identity()" if found is None else _spec_string(text)


def _spec_string(text: str) -> str:
    """Return a spec string in its canonical form; the strategy resolves ``auto``."""
    if is_auto(text):
        return AUTO
    if resolve_auto(text, "identity()") is not None:
        return text.strip()
    return str(parse_scheduled(text))


@functools.cache
def _feedback(text: str) -> str:
    return str(feedback.named(text))


def _limit(key: str, text: str) -> str:
    return NO_LIMIT if values.is_none(text) else str(parse_limit(key, text))


def _path(text: str) -> str:
    return str(Path(text).expanduser()) if text else ""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(TaskSettings):
    """The settings of one run; each run config key is a field name with hyphens.

    The labels and folder names of compared runs list settings in field order.
    """

    named: ClassVar[str] = "run config: {}"

    dataset: str = option(
        TaskSettings.dataset,
        "Name your own dataset as table.csv, table.csv:Column, file.npz, "
        "file.py:function or module:function. A table's labels are in the column that "
        "you name, or else in the one called label, target, class or y. "
        + LOADING_ADVICE,
        choices=DATASETS,
        allows_source=True,
    )
    model: str = option(
        TaskSettings.model,
        "Name your own model as file.py:Class or module:function.",
        choices=MODELS,
        allows_source=True,
    )
    samples: str = option(
        AUTO,
        "Form in which the model gets your own samples: as a DataLoader gives them "
        "(unchanged), or as float32 with channels first (converted). For your own "
        "model and tensors, auto tries both in this order, and otherwise converts.",
        choices=(AUTO, *FORMS),
    )
    partition: str = option(
        "dirichlet",
        "How the data is partitioned among the clients; natural gives each client the "
        "samples of one owner, such as a speaker, and halves gives each half of the "
        "clients its own half of the classes. With local, each node of a deployment "
        "trains on its own dataset.",
        choices=(*PARTITIONS, HALVES, NATURAL, LOCAL),
    )
    alpha: float = option(
        0.5,
        "Concentration of the Dirichlet partitions; smaller values make the labels "
        "more non-IID.",
        least=1e-3,
    )
    size_skew: float = option(
        0.8,
        "Skew of the clients' dataset sizes: the r-th largest is proportional to r ** "
        "-size_skew; 0 gives equal sizes.",
        least=0,
        most=3,
    )
    classes_per_client: int = option(
        2,
        "Number of classes that each client gets with the partition pathological. The "
        "partition shards sorts the samples by class, cuts them into equal shards, and "
        "gives each client this number of shards.",
        least=1,
    )
    held_out: float = option(
        HELD_OUT_FRACTION,
        "Share of its samples that a client keeps for its evaluation. With 0, clients "
        "train on everything, and none evaluates.",
        least=0,
        most=0.9,
    )
    num_rounds: int = option(40, "Number of rounds.", least=1)
    fraction_train: float = option(
        1.0, "Fraction of the clients that train in each round.", least=1e-9, most=1
    )
    fraction_evaluate: float = option(
        0.1, "Fraction of the clients that evaluate in each round.", least=0, most=1
    )
    evaluate_every: int = option(
        1,
        "Number of rounds between evaluations of the global model on the test set. "
        "The initial and the final model are always evaluated.",
        least=1,
    )
    local_epochs: int = option(2, "Number of local epochs per round.", least=1)
    batch_size: int = option(16, "Batch size of local training.", least=1)
    local_steps: int = option(
        0,
        "Number of local steps per round, regardless of the client's dataset size; 0 "
        "uses local-epochs.",
        least=0,
    )
    optimizer: str = option("sgd", "The clients' optimizer.", choices=OPTIMIZERS)
    lr: float = option(
        0.1, "The clients' learning rate; 0.001 by default for adamw.", least=1e-12
    )
    lr_end_factor: float = option(
        1.0,
        "Final learning rate as a fraction of the initial one, reached by cosine "
        "annealing.",
        least=1e-6,
        most=1,
    )
    lr_decay: float = option(
        1.0,
        "Factor by which the learning rate is multiplied after each round.",
        least=1e-6,
        most=1,
    )
    momentum: float = option(0.0, "Momentum of the clients' sgd.", least=0, most=1)
    weight_decay: float = option(0.0, "Weight decay of the clients' sgd.", least=0)
    max_grad_norm: float = option(
        0.0,
        "Norm to which the gradient of each local step is clipped; 0 does not clip.",
        least=0,
    )
    augment: str = option("none", AUGMENT_HELP, choices=AUGMENTATIONS)
    precision: str = option(
        "float32",
        "Dtype of matrix multiplications in local training (mixed precision); "
        "parameters and updates are always float32. With float32, a GPU's "
        "convolutions still use TF32, as they do by default in PyTorch.",
        choices=PRECISIONS,
    )
    device: str = option(
        "auto",
        "Where clients train. auto uses CUDA if a small kernel runs there, and "
        "otherwise the CPU.",
        choices=DEVICES,
    )
    uplink: str = option(
        AUTO,
        "Spec string of the compressor for client updates; auto stands for the "
        "preset, and none disables compression and error feedback.",
        read=_uplink,
    )
    feedback: str = option(
        "ef",
        "Error-feedback method, such as ef, ef21, diana or plain (no error feedback). "
        "Without this flag, a compressor that ef refuses runs with plain.",
        read=_feedback,
    )
    memory: str = option(
        "sum",
        "Error-feedback state on the server, for methods that need one: the sum over "
        "all clients (sum), or each client's state on disk (per-node).",
        choices=("sum", "per-node"),
    )
    downlink: str = option(
        AUTO,
        "Spec string of the compressor for the global model. If the uplink is "
        "compressed, auto ties its precision to the size of the clients' updates. "
        "identity() sends uncompressed models.",
        read=_downlink,
    )
    preset: str = option(
        "default",
        "Compressors of both directions, unless uplink or downlink is set: compact "
        "sends fewer bytes but can cost much accuracy, and precise sends more.",
        choices=tuple(PRESETS),
    )
    initial_model: str = option(
        "sent",
        "How clients get the initial model with downlink compression: the server "
        "sends it (sent), or each client builds it from the seed (seed).",
        choices=("sent", "seed"),
    )
    moments: str = option(
        "reset",
        "What happens to AdamW's moments after each round: they are discarded "
        "(reset), kept by each client (local), averaged uncompressed (float32), "
        "averaged uncompressed every few rounds (periodic), or averaged with "
        "compression (compressed).",
        choices=("reset", "local", "float32", "periodic", "compressed"),
    )
    upload_limit: str = option(
        NO_LIMIT,
        "The most bytes of arrays that a limited client sends per round, such as 20000 "
        "or 20kB.",
        read=functools.partial(_limit, "upload-limit"),
    )
    download_limit: str = option(
        NO_LIMIT,
        "The most bytes of arrays that a limited client receives per round, for "
        "training and evaluation together. Its first model is exempt.",
        read=functools.partial(_limit, "download-limit"),
    )
    limited_fraction: float = option(
        1.0,
        "Fraction of the clients that have the limits, rounded up; they are those with "
        "the lowest partition IDs.",
        least=0,
        most=1,
    )
    strategy: str = option(
        "fedavg",
        "The server's strategy. Name another as file.py:Class or module:Class.",
        choices=("fedavg", "fedprox", "fedavgm", "diloco", "fedadam", "fedbuff"),
        allows_source=True,
    )
    proximal_mu: float = option(
        0.01, "Weight of fedprox's proximal term; other strategies ignore it.", least=0
    )
    concurrency: int = option(
        10,
        "Number of clients that train concurrently with fedbuff. fedbuff is "
        "asynchronous: each of its rounds is one version of the global model.",
        least=1,
    )
    buffer_size: int = option(
        5, "Number of updates that fedbuff aggregates into one model version.", least=1
    )
    server_lr: float = option(
        1.0,
        "Learning rate of fedavgm, diloco and fedbuff; 0.1 by default for fedadam.",
        least=1e-12,
    )
    decentralised: str = option(
        "",
        "Train without a global model. The value holds the arguments of one run of "
        "`fl-lowrank simulate decentralised`. The clients are the vertices of the "
        "graph, and all other keys except timeout, out and checkpoint are ignored.",
    )
    client_speed: float = option(
        0.0,
        "Median training speed of the clients, in samples per second. Enables a "
        "virtual clock, so that the results include simulated time; 0 disables it.",
        least=0,
    )
    speed_spread: float = option(
        10.0,
        "Heterogeneity of the clients' speeds: the ratio of the 95th to the 5th "
        "percentile.",
        least=1,
    )
    start_seconds: float = option(
        0.0,
        "Overhead in seconds that the virtual clock adds to each local training job. "
        "A deployed SuperNode polls for messages every 3 s, and starts a process for "
        "each.",
        least=0,
    )
    mbit_up: float = option(
        20.0,
        "Uplink bandwidth of each client in Mbit/s, for the virtual clock.",
        least=1e-6,
    )
    mbit_down: float = option(
        100.0,
        "Downlink bandwidth of each client in Mbit/s, for the virtual clock.",
        least=1e-6,
    )
    timeout: float = option(
        600.0, "Seconds that the server waits for a round's replies.", least=1
    )
    seed: int = option(
        0,
        "Seed of the partition, the initial model, batches, sampling and compressors.",
        least=0,
        most=2**63 - 1,
    )
    out: str = option(
        "",
        "Absolute path of the results folder; if empty, no files are written.",
        read=_path,
    )
    checkpoint: str = option(
        "",
        "Checkpoint file, written after every round. If it exists, the run resumes "
        "from it.",
        read=_path,
    )
    evict: str = option(
        "",
        "Comma-separated keys of clients whose error-feedback state is removed from "
        "the checkpoint before the run resumes.",
    )
    evict_after: int = option(
        0,
        "Remove a client's error-feedback state from the server after this many "
        "rounds without a reply; 0 never does.",
        least=0,
    )
    max_norm: float = option(
        0.0,
        "Reject updates whose norm exceeds this multiple of the typical norm; 0 "
        "disables the check.",
        least=0,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        paths = {key: str(find_file(getattr(self, key)) or "") for key in SOURCE_KEYS}
        paths |= {"out": self.out, "checkpoint": self.checkpoint}
        for name, path in paths.items():
            if path and not Path(path).is_absolute():
                raise SimulationError(
                    f"run config: {name} must be an absolute path, found {path!r}; "
                    "Flower runs the app in a different working directory."
                )
        if self.partition == LOCAL and is_table(self.dataset):
            raise SimulationError(f"run config: {LOCAL_TABLE_ERROR}")
        if self.moments != "reset" and self.optimizer != "adamw":
            raise SimulationError(
                f"run config: moments {self.moments!r} requires optimizer 'adamw', "
                f"found optimizer {self.optimizer!r}."
            )
        if self.evict and not self.checkpoint:
            raise SimulationError(
                "run config: evict removes clients from a checkpoint, but no "
                "checkpoint is set; set checkpoint too."
            )

    @classmethod
    def from_run_config(cls, run_config: Mapping[str, Any]) -> Settings:
        """Read Flower's ``context.run_config``, which may lack only `ADDED_KEYS`."""
        given = ADDED_KEYS | {find_key(key): value for key, value in run_config.items()}
        missing = sorted(cls.declared().keys() - given.keys())
        if missing:
            raise SimulationError(f"run config: missing keys {missing}.")
        typed = {key: cls.converted(key, value) for key, value in given.items()}
        return cls(**{key.replace("-", "_"): value for key, value in typed.items()})

    @property
    def partitioning(self) -> Partitioning:
        """The settings that determine the data partition."""
        return Partitioning(
            self.dataset,
            self.train_samples,
            self.partition,
            self.alpha,
            self.size_skew,
            self.classes_per_client,
            self.seed,
        )

    @property
    def limits(self) -> tuple[int, int]:
        """A limited client's upload and download limit; 0 for none."""
        if self.uplink == "none" or self.decentralised:
            return 0, 0
        texts = self.upload_limit, self.download_limit
        upload, download = (0 if text == NO_LIMIT else int(text) for text in texts)
        return upload, download

    @property
    def sends_whole_models(self) -> bool:
        """Whether the settings leave the downlink of `Compressed` uncompressed."""
        follows_uplink = self.downlink == AUTO
        return (self.uplink if follows_uplink else self.downlink) == "identity()"

    def count_limited(self, num_clients: int) -> int:
        """Return the number of clients that have the limits."""
        # Without rounding, 0.28 * 25 would exceed 7.
        return math.ceil(round(self.limited_fraction * num_clients, 6))

    def evaluates_after(self, server_round: int) -> bool:
        """Return whether the global model is evaluated after a round.

        Round 0 stands for the initial model.
        """
        return (
            server_round % self.evaluate_every == 0 or server_round == self.num_rounds
        )

    def lr_in(self, server_round: int) -> float:
        """Return the clients' learning rate in a round, counted from 1."""
        if self.num_rounds == 1:
            return self.lr
        end = self.lr * self.lr_end_factor
        annealed = Cosine(self.lr, end, rounds=self.num_rounds).of(server_round)
        return annealed * self.lr_decay ** (server_round - 1)


def default_run_config() -> dict[str, Any]:
    """Return every key of the run config with its default."""
    return Settings().to_run_config()


def find_key(name: str) -> str:
    """Return the run config key that matches a name, in any accepted spelling."""
    keys = Settings.declared()
    found = names.find(name, keys)
    if found is None:
        raise SimulationError(
            f"run config: unknown key {name!r}, choose one of {', '.join(keys)}."
        )
    return found
