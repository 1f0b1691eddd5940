"""The ServerApp and ClientApp of the simulations, on the loopback grid."""

import io
import json
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any

import pytest
from flwr.app import Message
from rich.console import Console

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.serialization import unpack
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import Request
from simulations.client_app import app as client_app
from simulations.config import Settings, default_run_config
from simulations.data import partition_dataset
from simulations.errors import SimulationError
from simulations.report.main import write_report
from simulations.runner.in_process import train_over_loopback
from simulations.runner.speeds import training_seconds
from simulations.server_app import run_federated
from simulations.storage.results import Round, RunFolder

NUM_CLIENTS = 4
SMALL = {
    "train-samples": 200,
    "num-rounds": 2,
    "local-epochs": 1,
    "fraction-evaluate": 0.5,
}


def _settings(**changes: Any) -> Settings:
    renamed = {key.replace("_", "-"): value for key, value in changes.items()}
    return Settings.from_run_config(default_run_config() | SMALL | renamed)


def _grid(settings: Settings) -> LoopbackGrid:
    return LoopbackGrid(client_app, NUM_CLIENTS, run_config=settings.to_run_config())


def _train(folder: Path, **changes: Any) -> list[Round]:
    """Run a federation that writes to a folder, and return its rounds."""
    settings = _settings(out=str(folder), **changes)
    run_federated(_grid(settings), settings)
    return RunFolder(folder).read_rounds()


def test_a_run_writes_its_files(tmp_path: Path) -> None:
    settings = _settings(out=str(tmp_path / "run"))
    result = run_federated(_grid(settings), settings)
    folder = RunFolder(tmp_path / "run")
    config, partition = folder.read("config.json"), folder.read("partition.json")
    assert config is not None
    assert config["run_config"] == settings.to_run_config()
    assert set(config["versions"]) >= {"fl-lowrank", "flwr", "python", "torch"}
    assert partition is not None
    assert partition["num_clients"] == NUM_CLIENTS
    assert partition["num_samples"] == 200
    rounds = folder.read_rounds()
    assert [entry["round"] for entry in rounds] == [0, 1, 2]
    assert rounds[0]["bytes_up"] == 0
    for entry in rounds[1:]:
        assert entry["num_replies"] == NUM_CLIENTS
        assert entry["bytes_up_dense"] == NUM_CLIENTS * 4 * 55_018
        assert 0 < entry["bytes_up"] < entry["bytes_up_dense"] / 20
        assert 0 < entry["bytes_down"] < entry["bytes_up_dense"] / 4
        assert entry["bytes_down_evaluate"] > 0
        found = result.evaluate_metrics_serverapp[entry["round"]]
        assert entry["accuracy"] == found["accuracy"]
    assert folder.read("error.json") is None


def test_the_downlink_is_compressed(tmp_path: Path) -> None:
    _, first, *others = _train(tmp_path, downlink="uniform(bits=4)", num_rounds=3)
    assert 0 < first["bytes_down"] < NUM_CLIENTS * 4 * 55_018 / 5
    for entry in others:
        sent = entry["bytes_down"] + entry["bytes_down_evaluate"]
        assert 0 < sent < entry["bytes_down_dense"] / 6
        assert entry["num_replies"] == NUM_CLIENTS


def test_memory_setting_selects_the_server_feedback_state(tmp_path: Path) -> None:
    def accuracies(memory: str) -> list[float]:
        changes = {"feedback": "ef21", "num_rounds": 4, "fraction_train": 0.5}
        rounds = _train(tmp_path / memory, memory=memory, **changes)
        return [entry["accuracy"] for entry in rounds]

    # With partial participation, the two modes estimate different mean updates.
    assert accuracies("per-node") != accuracies("sum")
    with pytest.raises(SimulationError, match="unknown memory 'none'"):
        run_federated(_grid(s := _settings(memory="none")), s)


def test_the_model_is_evaluated_every_few_rounds(tmp_path: Path) -> None:
    settings = _settings(
        out=str(tmp_path / "run"), uplink="none", num_rounds=4, evaluate_every=3
    )
    result = run_federated(_grid(settings), settings)
    rounds = RunFolder(tmp_path / "run").read_rounds()
    assert [entry["round"] for entry in rounds] == [0, 1, 2, 3, 4]
    evaluated = [entry["round"] for entry in rounds if "accuracy" in entry]
    assert evaluated == [0, 3, 4]  # and always after the last round
    assert list(result.evaluate_metrics_serverapp) == evaluated


def _omit_times(entry: dict[str, Any]) -> dict[str, Any]:
    """Return a round without its durations, also in the strategy's own metrics."""
    return {
        key: _omit_times(value) if isinstance(value, dict) else value
        for key, value in entry.items()
        if "seconds" not in key
    }


def test_run_resumes_from_its_checkpoint(tmp_path: Path) -> None:
    def run(name: str, num_rounds: int) -> list[dict[str, Any]]:
        checkpoint = str(tmp_path / f"{name}.ckpt")
        return _train(tmp_path / name, checkpoint=checkpoint, num_rounds=num_rounds)

    run("stopped", 2)  # a run of a single round would be lossless
    rounds = run("stopped", 3)
    assert [entry["round"] for entry in rounds] == [0, 1, 2, 3]
    # Only round 3 may differ, since loopback clients lose their state between runs.
    assert rounds[2].pop("num_lost_states") == 4
    for resumed, whole in zip(rounds[:3], run("whole", 3)[:3], strict=True):
        assert _omit_times(resumed) == _omit_times(whole)


def test_a_resumed_run_drops_the_state_of_evicted_clients(tmp_path: Path) -> None:
    settings = _settings(
        out=str(tmp_path / "run"),
        checkpoint=str(tmp_path / "run.ckpt"),
        feedback="ef21",
        memory="per-node",
        num_rounds=1,
    )
    grid = _grid(settings)
    run_federated(grid, settings)
    grid.offline.update(grid.node_ids[:2])
    run_federated(
        grid,
        replace(settings, num_rounds=2, evict="partition-0, partition-1", max_norm=0.0),
    )
    members = unpack(Path(settings.checkpoint).read_bytes())["book"]["members"]
    assert set(members) == {f"partition-{i}" for i in range(2, len(grid.node_ids))}


def test_runs_are_reproducible_from_the_seed(tmp_path: Path) -> None:
    def losses(name: str, seed: int) -> list[float]:
        uplink = "shrunk(inner=randk(fraction=0.1))"
        rounds = _train(tmp_path / name, seed=seed, fraction_train=0.5, uplink=uplink)
        return [entry["loss"] for entry in rounds]

    first = losses("first", 0)
    assert losses("again", 0) == first
    assert losses("other", 1) != first


def test_clients_find_importance_weights(tmp_path: Path) -> None:
    def losses(name: str) -> list[float]:
        _, *rounds = _train(
            tmp_path / name,
            uplink="md_weighted_greedy(fraction=0.05, refresh=2, steps=4) >> natural()",
            num_rounds=3,
            fraction_evaluate=0.0,
            model="digits-cnn-bn",
        )
        assert [entry["extra_gradients"] for entry in rounds] == [16, 0, 16]
        for entry in rounds:
            assert entry["num_replies"] == NUM_CLIENTS
            assert 0 < entry["bytes_up"] < entry["bytes_up_dense"] / 40
        return [entry["loss"] for entry in rounds]

    assert losses("first") == losses("again")


@pytest.mark.parametrize("strategy", ["fedavg", "fedavgm", "fedadam"])
def test_strategies_without_compression(tmp_path: Path, strategy: str) -> None:
    settings = _settings(
        out=str(tmp_path), uplink="none", strategy=strategy, server_lr=0.01
    )
    result = run_federated(_grid(settings), settings)
    assert set(result.train_metrics_clientapp) == {1, 2}
    last = RunFolder(tmp_path).read_rounds()[-1]
    # Each uncompressed Flower array has a header of about 128 bytes.
    assert last["bytes_up_dense"] < last["bytes_up"] < 1.01 * last["bytes_up_dense"]


def test_start_seconds_are_added_to_each_training_job() -> None:
    short = training_seconds(_settings(client_speed=10.0), NUM_CLIENTS)
    long = training_seconds(
        _settings(client_speed=10.0, start_seconds=7.0), NUM_CLIENTS
    )
    assert long == pytest.approx([seconds + 7.0 for seconds in short])


@pytest.mark.parametrize("uplink", ["none", "topk(fraction=0.01)"])
def test_fedbuff_does_not_wait_for_stragglers(tmp_path: Path, uplink: str) -> None:
    """Each model version is recorded with its simulated time and its bytes."""
    settings = _settings(
        out=str(tmp_path),
        uplink=uplink,
        strategy="fedbuff",
        concurrency=3,
        buffer_size=2,
        num_rounds=4,
        client_speed=10.0,
    )
    train_over_loopback(NUM_CLIENTS, settings)
    first, *rounds = RunFolder(tmp_path).read_rounds()
    assert [entry["round"] for entry in rounds] == [1, 2, 3, 4]
    hours = [entry["hours"] for entry in (first, *rounds)]
    assert hours == sorted(hours)
    assert hours[-1] > 0.0
    dense_bytes = 4 * 55_018
    assert sum(entry["num_replies"] for entry in rounds) >= 8
    assert rounds[-1]["bytes_down_evaluate"] > 0  # written after the last version
    for entry in rounds:
        assert entry["bytes_up_dense"] == entry["num_replies"] * dense_bytes
        size = entry["bytes_up"] / entry["num_replies"]
        assert (
            dense_bytes < size < 1.01 * dense_bytes
            if uplink == "none"
            else size < dense_bytes / 20
        )


def test_clients_train_on_their_share_and_hold_some_out() -> None:
    settings = _settings(model="logistic")
    parts = partition_dataset(settings.partitioning, NUM_CLIENTS)
    grid = _grid(settings)
    counts: dict[str, list[int]] = {"train": [], "evaluate": []}

    def record(message: Message) -> None:
        # The replies to the initial partition query have no metrics.
        for metrics in message.content.metric_records.values():
            counts[message.metadata.message_type].append(int(metrics["num-examples"]))

    grid.on_reply = record
    run_federated(grid, settings)
    sizes = [len(part) for part in parts]
    held = [int(0.1 * size) for size in sizes]
    trained = [size - out for size, out in zip(sizes, held, strict=True)]
    assert sorted(counts["train"]) == sorted(trained * 2)
    assert counts["evaluate"]
    assert set(counts["evaluate"]) <= set(held)


def test_run_fails_if_every_client_fails_without_compression(tmp_path: Path) -> None:
    settings = _settings(out=str(tmp_path), uplink="none", fraction_evaluate=0.0)
    grid = _grid(settings)
    grid.client_app = lambda message, context: 1 / 0
    with pytest.raises(SimulationError, match="a client raised ZeroDivisionError"):
        run_federated(grid, settings)
    error = json.loads((tmp_path / "error.json").read_text())
    assert error["type"] == "ClientError"


def test_run_fails_if_every_client_diverges(tmp_path: Path) -> None:
    settings = _settings(out=str(tmp_path), lr=1e9, num_rounds=5)
    with pytest.raises(SimulationError, match="no client returned a usable update"):
        run_federated(_grid(settings), settings)
    assert (RunFolder(tmp_path).read("error.json") or {})["type"] == "SimulationError"


@pytest.mark.parametrize(
    ("feedback", "uplink", "sent"),
    [
        ("ef21sgdm(momentum=0.5)", "topk(fraction=0.1)", "ef21sgdm(momentum=0.5)"),
        ("diana", "*: randk(fraction=0.25)", "diana(rate=0.25"),
        ("dasha", "*: natural_stochastic()", "dasha(rate=0.8)"),
    ],
)
def test_feedback_methods_train_with_their_resolved_parameters(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    feedback: str,
    uplink: str,
    sent: str,
) -> None:
    texts = set()
    pack = Request.pack

    def record(request: Request) -> bytes:
        texts.add(request.feedback)
        return pack(request)

    monkeypatch.setattr(Request, "pack", record)
    rounds = _train(tmp_path, uplink=uplink, feedback=feedback, num_rounds=4, lr=0.02)
    (text,) = {text for text in texts if text != "plain"}
    assert text.startswith(sent)
    assert rounds[-1]["loss"] < rounds[0]["loss"]


@pytest.mark.parametrize(
    ("feedback", "uplink", "advice"),
    [
        ("ef", "randk(fraction=0.1)", r"which '.*weight' would use.*shrunk\(inner"),
        ("diana", "topk(fraction=0.1)", "needs unbiased compression"),
    ],
)
def test_incompatible_feedback_and_compressor_are_rejected_before_training(
    tmp_path: Path, feedback: str, uplink: str, advice: str
) -> None:
    settings = _settings(out=str(tmp_path), uplink=uplink, feedback=feedback)
    with pytest.raises(SettingError, match=advice):
        run_federated(_grid(settings), settings)
    assert RunFolder(tmp_path).read_rounds() == []


@pytest.mark.parametrize("uplink", ["topk(fraction=0.1)", "none", "budget(bytes=3000)"])
def test_rounds_record_the_bytes_of_each_array(uplink: str, tmp_path: Path) -> None:
    settings = _settings(out=str(tmp_path), uplink=uplink, model="digits-cnn-bn")
    run_federated(_grid(settings), settings)
    folder = RunFolder(tmp_path)
    shapes = (folder.read("config.json") or {})["arrays"]
    for entry in folder.read_rounds()[1:]:
        sizes = entry["array_bytes"]
        names = [name for group in sizes for name in group.split(", ")]
        assert sorted(names) == sorted(shapes)  # each of them, once
        # The remainder is the headers, the framing of two payloads, and the arrays'
        # names, which a reply lists because its batch counters are integers again.
        rest = entry["bytes_up"] - sum(sizes.values())
        assert 0 <= rest < NUM_CLIENTS * 320
        if uplink == "topk(fraction=0.1)":
            assert sizes["8.weight"] > 4 * 0.1 * NUM_CLIENTS * prod(shapes["8.weight"])
    shown = io.StringIO()
    write_report(tmp_path, Console(file=shown, width=100), arrays=True)
    assert "\n8.weight " in shown.getvalue() or uplink.startswith("budget")
    assert "\nenvelope " in shown.getvalue()
