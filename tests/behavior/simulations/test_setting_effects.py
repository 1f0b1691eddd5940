"""Each setting of a simulation changes the result that it is meant to change."""

import functools
import math
import tempfile
from dataclasses import fields, replace
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from simulations.config import Settings
from simulations.data import DATASETS, load_dataset
from simulations.decentralised import driver
from simulations.decentralised.settings import DecentralisedSettings
from simulations.errors import SimulationError
from simulations.runner.in_process import train_over_loopback
from simulations.storage.results import RunFolder
from simulations.task import TaskSettings

NUM_CLIENTS = 3
TASK = {"model": "logistic", "train_samples": 120}
BASES = {
    "federated": Settings(
        **TASK, num_rounds=1, local_epochs=1, uplink="none", fraction_evaluate=0.0
    ),
    "decentralised": DecentralisedSettings(**TASK, epochs=2, batch_size=8),
}
IMAGES = "tests.support.small_task:load_images"
OWN_TASK = {"dataset": IMAGES, "model": "tests.support.small_task:Classifier"}
PARTITIONS = (
    "iid",
    "dirichlet",
    "pathological",
    "natural",
    "shards",
    "halves",
    "dirichlet-by-class",
)
STRATEGIES = "fedavg", "fedavgm", "diloco", "fedadam", "fedbuff"
MOMENTS = "reset", "local", "float32", "periodic", "compressed"
TOPK = "topk(fraction=0.1)"
TWO_ROUNDS = {"num_rounds": 2}
COMPRESSED = TWO_ROUNDS | {"uplink": TOPK, "downlink": "identity()"}
DEFAULT_CODECS = TWO_ROUNDS | {"model": "mlp", "uplink": "auto"}
LIMITED = DEFAULT_CODECS | {"upload_limit": "1000"}
SAMPLED_EF21 = COMPRESSED | {"feedback": "ef21", "fraction_train": 0.5, "num_rounds": 4}
ADAMW = {"optimizer": "adamw", "uplink": "identity()", "num_rounds": 4}
CLOCK = {"client_speed": 10.0}
FEDBUFF = (
    TWO_ROUNDS | CLOCK | {"strategy": "fedbuff", "concurrency": 3, "buffer_size": 2}
)
BATCH_NORM = {"model": "digits-cnn-bn", "topology": "complete:2", "max_steps": 2}
GOSSIP = {"method": "gossip"}

#: A setting, some of its values, a result that differs between any two of them, and the
#: other settings that the effect needs. A result is a key of rounds.jsonl or of
#: partition.json.
_COMMON_EFFECTS = [
    ("dataset", ("digits", "images"), "loss", {}),
    ("model", ("logistic", "mlp"), "loss", {}),
    ("train_samples", (120, 150), "loss", {}),
    ("batch_size", (8, 4), "loss", {}),
    ("lr", (0.1, 0.05), "loss", {}),
    ("momentum", (0.0, 0.9), "loss", {}),
    ("weight_decay", (0.0, 0.1), "loss", {}),
    ("augment", ("none", "crop", "crop-flip"), "loss", {}),
    ("precision", ("float32", "bfloat16"), "loss", {"lr": 5.0}),
    ("seed", (0, 1), "loss", {}),
]
EFFECTS = {
    "federated": [
        *_COMMON_EFFECTS,
        # Data
        ("samples", ("unchanged", "converted"), "loss", OWN_TASK),
        ("partition", PARTITIONS, "loss", OWN_TASK),
        ("alpha", (0.5, 5.0), "loss", {}),
        ("size_skew", (0.8, 0.0), "loss", {}),
        ("classes_per_client", (2, 3), "loss", {"partition": "pathological"}),
        ("seed", (0, 1), "label_entropy_bits_mean", {"partition": "iid"}),
        ("classes_per_client", (2, 3), "loss", {"partition": "shards"}),
        ("held_out", (0.1, 0.0, 0.5), "loss", {}),
        ("held_out", (0.1, 0.0), "bytes_down_evaluate", {"fraction_evaluate": 1.0}),
        # Clients
        ("proximal_mu", (0.01, 1.0), "loss", {"strategy": "fedprox"}),
        ("local_epochs", (1, 2), "loss", {}),
        ("local_steps", (0, 1, 2), "loss", {}),
        ("optimizer", ("sgd", "adamw"), "loss", {}),
        ("moments", ("reset", "local"), "loss", ADAMW | TWO_ROUNDS),
        ("moments", MOMENTS, "loss", ADAMW),
        ("lr_end_factor", (1.0, 0.1), "loss", TWO_ROUNDS),
        ("lr_end_factor", (1.0, 0.1), "loss", FEDBUFF | {"num_rounds": 4}),
        ("lr", (0.1, 0.05), "loss", TWO_ROUNDS),
        ("lr_decay", (1.0, 0.5), "loss", TWO_ROUNDS),
        ("max_grad_norm", (0.0, 0.1), "loss", {}),
        # Server
        ("seed", (0, 1), "loss", {"lr": 1e-12}),  # only the initial model matters
        ("num_rounds", (2, 1), "round", {}),
        ("evaluate_every", (1, 2), "loss", TWO_ROUNDS),
        ("fraction_train", (1.0, 0.5), "num_replies", {}),
        ("fraction_evaluate", (0.0, 0.5, 1.0), "bytes_down_evaluate", {}),
        ("strategy", STRATEGIES, "loss", FEDBUFF),
        ("server_lr", (1.0, 0.5), "loss", FEDBUFF | {"strategy": "fedavgm"}),
        ("server_lr", (1.0, 0.5), "loss", FEDBUFF | {"strategy": "diloco"}),
        ("server_lr", (1.0, 0.5), "loss", FEDBUFF | {"strategy": "fedadam"}),
        ("server_lr", (1.0, 0.5), "loss", FEDBUFF),
        ("concurrency", (3, 2), "loss", FEDBUFF),
        ("buffer_size", (2, 1), "loss", FEDBUFF),
        ("max_norm", (1000.0, 1.01), "dropped", COMPRESSED),
        # Compression
        ("uplink", (TOPK, "none", "sign()"), "loss", COMPRESSED),
        ("downlink", ("auto", "identity()", "f16()"), "bytes_down", DEFAULT_CODECS),
        ("feedback", ("ef", "ef21", "plain"), "loss", COMPRESSED),
        ("preset", ("default", "compact", "precise"), "loss", DEFAULT_CODECS),
        ("initial_model", ("sent", "seed"), "bytes_down", DEFAULT_CODECS),
        ("upload_limit", ("none", "2000", "1000"), "bytes_up", DEFAULT_CODECS),
        ("download_limit", ("none", "2000", "1000"), "bytes_down", DEFAULT_CODECS),
        ("limited_fraction", (1.0, 0.5, 0.0), "bytes_up", LIMITED),
        ("memory", ("sum", "per-node"), "loss", SAMPLED_EF21),
        ("evict_after", (0, 1), "loss", SAMPLED_EF21),
        # Virtual clock
        ("client_speed", (10.0, 20.0), "hours", {}),
        ("speed_spread", (10.0, 1.0), "hours", CLOCK),
        ("start_seconds", (0.0, 5.0), "hours", CLOCK),
        ("mbit_up", (20.0, 0.1), "hours", CLOCK),
        ("mbit_down", (100.0, 0.1), "hours", CLOCK),
        ("timeout", (600.0, 4.0), "num_replies", CLOCK | {"speed_spread": 1.0}),
        ("local_epochs", (1, 2), "hours", CLOCK),
        ("local_steps", (1, 2), "hours", CLOCK),
        ("batch_size", (16, 8), "hours", CLOCK | {"local_steps": 1}),
        ("seed", (0, 1), "hours", CLOCK | {"local_steps": 1}),
    ],
    "decentralised": [
        *_COMMON_EFFECTS,
        # Training
        ("seed", (0, 1), "loss", {"lr": 0.0}),  # only the initial model matters
        ("epochs", (2, 1), "step", {}),
        ("evaluate_every", (1, 2), "loss", {}),
        ("max_steps", (0, 1, 2), "step", {}),
        ("train_periods", ("", "1,2"), "loss", {}),
        ("lr_scaling", ("none", "linear"), "loss", {}),
        ("warmup_epochs", (1.0, 2.0), "loss", {}),
        ("milestones", ("", "0.5", "0.75"), "loss", {}),
        ("statistics", ("mixed", "recomputed"), "loss", BATCH_NORM),
        # Mixing
        ("topology", ("cycle:4", "star:4"), "loss", {}),
        ("weights", ("metropolis", "best_constant"), "loss", {"topology": "star:4"}),
        ("method", ("consensus", "gossip"), "loss", {}),
        ("mix_every", (1, 2), "messages", {}),
        ("mix_every", (1, 2), "messages", GOSSIP),
        ("mix_periods", ("", "1,2"), "messages", {}),
        ("gossip_edges", (4, 1), "messages", GOSSIP),
        ("gossip_draw", ("replacement", "matching"), "messages", GOSSIP),
        ("compressor", (TOPK, "sign()"), "bytes", {"gamma": 0.5}),
        ("gamma", (0.5, 0.1), "loss", {"compressor": TOPK}),
    ],
}
#: `device` has a test below, and every row needs `out`. The others resume a run, or
#: select another kind of run.
WITHOUT_ROW = {"device", "out", "checkpoint", "evict", "decentralised"}
CASES = [(kind, *row) for kind, rows in EFFECTS.items() for row in rows]


@pytest.fixture(autouse=True)
def _register_images(monkeypatch: pytest.MonkeyPatch) -> None:
    """Add a second dataset that needs no files and that decentralised runs accept."""
    monkeypatch.setitem(DATASETS, "images", lambda: load_dataset(IMAGES))


@functools.cache
def simulate(settings: TaskSettings) -> dict[str, Any]:
    """Return the results of a run by key; many rows share a run."""
    with tempfile.TemporaryDirectory() as out:
        if isinstance(settings, Settings):
            train_over_loopback(NUM_CLIENTS, replace(settings, out=out))
        else:
            driver.run(replace(settings, out=out), on_round=lambda _: None)
        folder = RunFolder(Path(out))
        rounds = folder.read_rounds()
        assert math.isfinite(rounds[-1]["loss"])  # NaN would differ from everything
        columns = {key: [e[key] for e in rounds if key in e] for key in rounds[-1]}
        return folder.read("partition.json") | columns


def differs(first: object, second: object) -> bool:
    """Return whether two results differ by more than rounding errors."""
    return first != pytest.approx(second, rel=1e-5)


@pytest.mark.parametrize(
    ("kind", "name", "values", "result", "others"),
    [pytest.param(*case, id=f"{case[0]}-{case[1]}-{case[3]}") for case in CASES],
)
def test_a_setting_has_its_effect(
    kind: str, name: str, values: tuple[Any, ...], result: str, others: dict[str, Any]
) -> None:
    runs = {value: replace(BASES[kind], **others | {name: value}) for value in values}
    found = {value: simulate(run)[result] for value, run in runs.items()}
    for first, second in combinations(values, 2):
        assert differs(found[first], found[second]), f"{first} and {second} act alike"


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(
            replace(BASES["federated"], **DEFAULT_CODECS), id="default codecs"
        ),
        replace(BASES["federated"], **SAMPLED_EF21),
        replace(BASES["federated"], **FEDBUFF),
        replace(BASES["decentralised"], **GOSSIP),
    ],
)
def test_results_do_not_differ_by_chance(settings: TaskSettings) -> None:
    first, second = simulate(settings), simulate.__wrapped__(settings)
    for key in first.keys() & {result for *_, result, _ in CASES}:
        assert not differs(first[key], second[key]), key


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"batch_size": 8},
        {"fraction_train": 0.5, "num_rounds": 4},
        {"fraction_train": 0.5, "num_rounds": 4, "uplink": "identity()"},
        {"uplink": "weight: randk(fraction=0.1); *: f16()", "feedback": "plain"},
    ],
    ids=["nothing", "batches", "plain sampling", "sampling", "compressor"],
)
def test_the_seed_reaches_each_random_choice(
    changes: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The partition and the initial model are fixed, since they would hide the rest."""
    base = replace(BASES["federated"], **OWN_TASK, **TWO_ROUNDS, batch_size=120)
    monkeypatch.setattr(Settings, "partitioning", base.partitioning)
    first, second = (
        simulate.__wrapped__(replace(base, **changes, seed=seed))["loss"]
        for seed in (0, 1)
    )
    assert differs(first, second) == bool(changes)


@pytest.mark.parametrize("kind", BASES)
def test_the_device_cuda_needs_a_gpu(kind: str) -> None:
    with pytest.raises(SimulationError, match="expected a GPU for device 'cuda'"):
        simulate(replace(BASES[kind], device="cuda"))


@pytest.mark.parametrize("kind", BASES)
def test_the_table_has_every_setting(kind: str) -> None:
    declared = {field.name for field in fields(BASES[kind])} - WITHOUT_ROW
    varied = {name for name, values, *_ in EFFECTS[kind] if len(values) > 1}
    assert varied == declared, "each setting needs a row in EFFECTS"
