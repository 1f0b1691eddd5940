"""The device is chosen on purpose, clients are spread over the GPUs, and both show."""

import os
import re
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from rich.console import Console

from simulations import client_app
from simulations.common import devices
from simulations.errors import SimulationError
from simulations.local import training
from simulations.main import main
from simulations.messages.device_reports import log_devices
from simulations.runner import gpus
from simulations.runner import main as runner
from simulations.runner.arguments import read_arguments
from simulations.runner.failures import raise_recorded_error
from simulations.runner.gpus import Machine, place_clients
from simulations.runner.in_process import list_slots, train_over_loopback
from simulations.server import rounds
from simulations.storage.results import RunFolder
from tests.support.simulated_gpu import GPU, SimulatedGpu

GB = 1024**3
OLD_DRIVER = (
    "The NVIDIA driver on your system is too old (found version 12040). Please update "
    "your GPU driver by downloading and installing a new version from the URL"
)
NO_KERNEL = (
    "CUDA error: no kernel image is available for execution on the device\n"
    "For debugging consider passing CUDA_LAUNCH_BLOCKING=1"
)
BUSY = "CUDA error: CUDA-capable device(s) is/are busy or unavailable"
SMALL = "--num-clients", "2", "--num-rounds", "1", "--train-samples", "60"


@pytest.fixture
def have(monkeypatch):
    """Return a function that replaces the survey, since no GPU is at hand."""

    def replace_survey(*machines):
        monkeypatch.setattr(gpus, "survey_machines", lambda address: machines)

    return replace_survey


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (OLD_DRIVER, "install an NVIDIA driver"),
        (NO_KERNEL, "this GPU's architecture"),
        (BUSY, "exclusive mode serves only one process"),
    ],
    ids=["old driver", "old architecture", "exclusive mode"],
)
def test_an_unusable_gpu_is_explained_in_one_line(
    error, remedy, monkeypatch, caplog, have
):
    def fail(*shape, device):
        raise RuntimeError(error)

    select_device = training.select_device.__wrapped__
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch, "ones", fail)
    assert select_device("auto").type == "cpu"
    (line,) = caplog.messages
    assert error[:40] in line
    assert remedy in line
    assert "\n" not in line
    with pytest.raises(SimulationError, match=remedy):
        select_device("cuda")

    have(gpus.survey_this_machine(4, 1))
    placement = place_clients("auto")
    assert (placement.num_gpus, placement.gpus_per_process) == (0, 0.0)
    assert remedy in placement.note
    for flag in ["--device", "cuda"], ["--num-gpus-per-client", "0.5"]:
        with pytest.raises(SimulationError, match=f"{' '.join(flag)}: .*{remedy}"):
            read_arguments(flag)


def test_a_machine_without_a_gpu_needs_no_note():
    assert place_clients("auto") == place_clients("cpu") == gpus.Placement()
    with pytest.raises(SimulationError, match="finds no GPU"):
        place_clients("cuda")
    with pytest.raises(SimulationError, match="contradicts --device cpu"):
        place_clients("cpu", 0.5)


@pytest.mark.parametrize(
    ("num_cores", "free", "per_gpu"),
    [
        (64, [24], 11),  # by memory, beside the server
        (64, [80, 8], 3),  # by the fullest GPU
        (8, [24, 24], 4),  # by cores
        (5, [24] * 4, 1),  # two on each would leave a GPU idle
        (2, [24] * 4, 1),
        (8, [2], 1),
    ],
)
def test_each_gpu_takes_its_share_of_the_cores_if_they_fit(
    num_cores, free, per_gpu, have
):
    have(Machine(num_cores, [size * GB for size in free]))
    placement = place_clients("auto")
    assert (placement.num_gpus, placement.gpus_per_process) == (len(free), 1 / per_gpu)
    slots = list_slots(1000, placement)
    assert slots == [str(i) for i in range(len(free))] * per_gpu
    assert list_slots(2, placement) == slots[:2]
    assert place_clients("auto", 0.5).gpus_per_process == 0.5


def test_full_and_unusable_gpus_are_hidden(have, monkeypatch):
    free = {"cuda:1": 9 * GB, "cuda:2": GB // 2, "cuda:4": 40 * GB}
    errors = {"cuda:0": "CUDA error: out of memory", "cuda:3": NO_KERNEL}

    def create_ones(*shape, device):
        if device in errors:
            raise RuntimeError(errors[device])
        return torch.eye(2)

    monkeypatch.setenv(devices.VISIBLE_GPUS, "7,6,5,4,3")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 5)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda i: (free[f"cuda:{i}"], 0))
    monkeypatch.setattr(torch, "ones", create_ones)
    have(gpus.survey_this_machine(64, 5))
    placement = place_clients("auto")
    assert placement == place_clients("cuda")
    assert list_slots(1000, placement) == ["3", "6"] * 3
    assert "GPUs 3, 6;" in placement.describe()
    for text in "7 .*no memory", "5 .*only 0.5 GB", "4 .*no kernel image":
        assert re.search(f"GPU {text}", placement.note)
    with placement.hide_other_gpus():
        assert os.environ[devices.VISIBLE_GPUS] == "3,6"
    assert os.environ[devices.VISIBLE_GPUS] == "7,6,5,4,3"


@pytest.mark.parametrize(
    ("hip_version", "variables", "expected"),
    [
        ("7.0", {}, ["2", "1"]),
        ("7.0", {"HIP": "4,5,6"}, ["6", "5"]),
        pytest.param(None, {"HIP": "4,5,6"}, ["6", "5"], id="HIP"),
        ("7.0", {"CUDA": "4,5,6"}, ["6", "5"]),
        ("7.0", {"HIP": "4,5,6", "CUDA": "4,5,6"}, ["6", "5"]),
        # HIP counts within ROCR's list.
        pytest.param("7.0", {"ROCR": "4,5,6"}, ["2", "1"], id="ROCR"),
    ],
)
def test_ray_sees_the_chosen_amd_gpus(
    hip_version, variables, expected, have, monkeypatch
):
    manager = pytest.importorskip("ray._private.accelerators").AMDGPUAcceleratorManager
    monkeypatch.setattr(torch.version, "hip", hip_version)
    monkeypatch.setattr("shutil.which", lambda name: None)
    monkeypatch.delenv(devices.VISIBLE_GPUS)
    for prefix, value in variables.items():
        monkeypatch.setenv(f"{prefix}_VISIBLE_DEVICES", value)
    before = dict(os.environ)
    have(Machine(8, [0, 10 * GB, 40 * GB]))
    with place_clients("auto").hide_other_gpus():
        assert manager.get_current_process_visible_accelerator_ids() == expected
        manager.set_current_process_visible_accelerator_ids(expected[1:])  # in an actor
        assert manager.get_current_process_visible_accelerator_ids() == expected[1:]
        assert devices.list_visible_gpus(1) == expected[1:]
    assert os.environ == before


@pytest.mark.parametrize(("listed", "expected"), [(None, [0, 1]), ("2,3", [2, 3])])
def test_actors_use_different_gpus_with_a_rocm_wheel_alone(
    listed, expected, have, monkeypatch
):
    # Without a system ROCm, Ray takes all GPUs for NVIDIA's.
    accelerators = pytest.importorskip("ray._private.accelerators")
    manager = accelerators.NvidiaGPUAcceleratorManager
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.delenv(devices.VISIBLE_GPUS)
    if listed:
        monkeypatch.setenv(devices.VISIBLE_AMD_GPUS, listed)
    have(Machine(8, [40 * GB, 40 * GB]))
    used = []
    with place_clients("auto").hide_other_gpus():
        for gpu in manager.get_current_process_visible_accelerator_ids():
            manager.set_current_process_visible_accelerator_ids([gpu])  # in an actor
            used += torch.cuda._parse_visible_devices()
    assert used == expected


def test_the_variable_of_amd_does_not_select_gpus_of_nvidia(have, monkeypatch):
    monkeypatch.setattr(torch.version, "hip", None)
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setenv(devices.VISIBLE_AMD_GPUS, "0")
    monkeypatch.setenv(devices.VISIBLE_GPUS, "4,5")
    have(Machine(8, [0, 10 * GB]))
    with place_clients("auto").hide_other_gpus():
        assert os.environ[devices.VISIBLE_GPUS] == "5"


def test_a_nearly_full_gpu_is_used_only_on_request(have):
    have(Machine(8, [GB, 0]))
    placement = place_clients("auto")
    assert (placement.num_gpus, placement.names) == (0, ())
    assert placement.note.startswith("Training on the CPU")
    placement = place_clients("cuda")
    assert (placement.names, placement.gpus_per_process) == (("0",), 1.0)
    have(Machine(8, [0, 0]))
    with pytest.raises(SimulationError, match="GPU 0 and GPU 1 will not be used"):
        place_clients("cuda")


@pytest.fixture
def plan(monkeypatch, tmp_path):
    """Return a function that runs the command up to the start of Flower."""

    def stop(link, run, folder, on_round, placement):
        raise SystemExit(run, placement, os.environ[devices.VISIBLE_GPUS])

    def plan_run(*flags):
        with pytest.raises(SystemExit) as stopped:
            runner._run(read_arguments([*flags, "--out", str(tmp_path)]), Console())
        return stopped.value.args

    monkeypatch.setattr(runner, "run_with_flower", stop)
    monkeypatch.setattr(runner, "LocalSuperLink", lambda *_, **__: nullcontext())
    monkeypatch.setattr(runner, "share_partitions", lambda _: nullcontext())
    monkeypatch.setattr(runner, "count_cores", lambda: 12)
    return plan_run


@pytest.mark.parametrize(
    ("flags", "num_gpus", "per_gpu"),
    [
        ("--num-clients 4", 4, 1),
        ("--num-clients 2", 2, 1),
        ("--num-clients 5", 4, 2),
        ("--num-clients 100", 4, 3),
        ("--num-clients 100 --fraction-train 0.04", 4, 1),
        ("--num-clients 100 --strategy fedbuff --concurrency 8", 4, 2),
        ("--num-clients 4 --num-gpus-per-client 0.2", 4, 1),
        ("--num-clients 1 --num-gpus-per-client 2", 2, 0.5),
    ],
)
def test_ray_gets_no_spare_actors(flags, num_gpus, per_gpu, have, plan, capsys):
    have(Machine(12, [40 * GB] * 4 + [0]))
    _, placement, visible = plan(*flags.split())
    assert (placement.num_gpus, placement.gpus_per_process) == (num_gpus, 1 / per_gpu)
    assert visible == "0,1,2,3"
    printed = capsys.readouterr().out
    assert "GPU 4 will not be used" in printed
    assert f"Training on GPUs {', '.join('0123'[:num_gpus])};" in printed


def test_a_cluster_with_a_full_gpu_trains_on_the_cpu_as_announced(
    have, plan, monkeypatch, capsys
):
    monkeypatch.setattr("simulations.runner.arguments.check_cluster", lambda _: None)
    have(Machine(8, [24 * GB]), Machine(8, [24 * GB, 0]))
    run, placement, _ = plan("--ray-address", "head:6379")
    assert (run.settings.device, placement.num_gpus) == ("cpu", 0)
    assert "CPU: on the cluster, a node must hide its GPU 1" in capsys.readouterr().out


def test_on_a_cluster_the_machines_with_gpus_count(have):
    have(
        Machine(4, problem=devices.NO_GPU), Machine(8, [24 * GB]), Machine(8, [8 * GB])
    )
    placement = place_clients("cuda", ray_address="head:6379")
    assert (placement.num_gpus, placement.gpus_per_process) == (2, 1 / 3)
    with pytest.raises(SimulationError, match="at most the 1 of one machine"):
        place_clients("auto", 2.0, "head:6379")


def test_a_gpu_is_named_by_its_index_on_the_machine(monkeypatch):
    monkeypatch.setenv(devices.VISIBLE_GPUS, "3,5")
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: "A100")
    assert devices.describe_device(torch.device("cuda", 0)) == "cuda:3 (A100)"
    assert devices.list_visible_gpus(2) == ["3", "5"]


def create_settings(folder: Path, *flags: str):
    (run,) = read_arguments([*SMALL, "--engine", "loopback", *flags]).runs
    return replace(run.settings, out=str(folder))


@pytest.mark.parametrize("strategy", ["fedavg", "fedbuff"])
@pytest.mark.usefixtures("figures")
def test_the_result_files_and_the_report_name_the_devices(strategy, tmp_path, capsys):
    flags = "--model", "logistic", "--strategy", strategy, "--buffer-size", "2"
    train_over_loopback(2, create_settings(tmp_path, *flags))
    assert RunFolder(tmp_path).read_rounds()[1]["devices"] == ["cpu"]
    assert main(["report", str(tmp_path)]) == 0
    assert "Clients trained on: cpu." in capsys.readouterr().out


# The simulated GPU does copy into its tensors, although they seem to be on `meta`.
@pytest.mark.filterwarnings("ignore:.*copying from a non-meta parameter")
@pytest.mark.parametrize("server", [torch.device("cpu"), GPU], ids=["cpu", "gpu"])
def test_the_log_names_the_devices_once(server, tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO", "flwr")
    monkeypatch.setattr(rounds, "select_server_device", lambda _: server)
    flags = "--model", "logistic", "--uplink", "none", "--num-rounds", "2"
    settings = replace(create_settings(tmp_path, *flags), device="auto")
    with SimulatedGpu():
        train_over_loopback(2, settings)
    (line,) = (x for x in caplog.messages if "Clients have trained on cpu" in x)
    assert ("although the server has a GPU" in line) == (server == GPU)


@pytest.mark.parametrize("address", ["", "local", "127.0.0.1:6379"])
def test_the_log_adds_that_a_cluster_may_have_no_gpu(address, monkeypatch, caplog):
    monkeypatch.setenv("RAY_ADDRESS", address)
    log_devices({"cpu"}, expects_gpu=True)
    assert "although the server has a GPU" in caplog.text
    assert ("may also have no GPU" in caplog.text) == (":" in address)


def test_one_client_without_gpu_memory_ends_the_run(tmp_path, monkeypatch):
    train_locally, errors = client_app.train_locally, [torch.OutOfMemoryError("CUDA")]

    def train_or_fail(*arguments, **options):
        if errors:
            raise errors.pop()
        return train_locally(*arguments, **options)

    monkeypatch.setattr(client_app, "train_locally", train_or_fail)
    with pytest.raises(SimulationError, match="client-resources-num-gpus"):
        train_over_loopback(2, create_settings(tmp_path))
    with pytest.raises(SimulationError, match=r"GPU memory: .* with --num-jobs 1,"):
        raise_recorded_error(tmp_path, "--num-jobs 1")


def test_a_survey_that_finds_no_gpu_rejects_a_share(have):
    have(gpus.survey_this_machine(4, 0))
    assert place_clients("auto").num_gpus == 0
    with pytest.raises(SimulationError, match="finds no GPU"):
        place_clients("auto", 0.2)
