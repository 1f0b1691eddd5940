"""Verify the GPU path on this machine, and write a report to attach to an issue.

The command runs the main GPU tests, times the default uplink of a ResNet-18 on the CPU
and the GPU, and trains three rounds on Ray. A fallback to the CPU counts as a failure.
"""

import argparse
import logging
import platform
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from importlib import metadata
from pathlib import Path

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.device_codec import GPU_FAILED
from fl_lowrank.errors import quiet
from fl_lowrank.rng import Rng
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.common.devices import NO_GPU, describe_device, set_visible_gpus
from simulations.errors import SimulationError
from simulations.models import build_model
from simulations.runner.gpus import place_clients
from simulations.storage.results import RunFolder

ROOT = Path(__file__).parents[1]
#: The client's codec, the numerics and coders that it builds on, and random numbers.
TESTS = (
    "tests/unit/clients/test_device_codec.py",
    "tests/unit/fl_lowrank/codecs",
    "tests/unit/fl_lowrank/numerics",
    "tests/unit/fl_lowrank/test_rng.py",
)
#: A model that is large enough for ``device="auto"`` to compress it on the GPU.
RAY_RUN = (
    *("--device", "cuda", "--model", "resnet18", "--num-clients", "2"),
    *("--num-rounds", "3", "--local-steps", "2", "--evaluate-every", "3"),
    *("--fraction-evaluate", "0", "--lr", "0.01"),
)
_NUM_ROUNDS = 3
_SIGNAL_RANK = 48
#: A line of pytest's summary of warnings, from the name of the file that has warned.
_WARNING = re.compile(r"^  \S.*?([^/\\\n]+:\d+: \w+: .*)", re.MULTILINE)


class StepError(Exception):
    """A step has failed; the message goes into the report."""


def draw_matrix(rng: Rng, rows: int, columns: int) -> Tensor:
    """Draw a matrix like a trained update: a decaying spectrum, and noise."""
    decay = torch.arange(1, _SIGNAL_RANK + 1) ** -0.6
    left = rng.child("left").normal(rows, _SIGNAL_RANK) * decay
    signal = left @ rng.child("right").normal(_SIGNAL_RANK, columns)
    return signal + 0.5 * rng.normal(rows, columns)


def _draw_resnet_update(seed: int = 0) -> dict[str, Tensor]:
    """Draw an update for the convolution kernels and the head of a ResNet-18."""
    update = {}
    for name, x in _build_resnet().named_parameters():
        if x.ndim > 1:
            matrix = draw_matrix(Rng(seed).child(name), len(x), x[0].numel())
            update[name] = 1e-3 * matrix.view_as(x)
    return update


def _build_resnet() -> torch.nn.Module:
    return build_model("resnet18", (3, 32, 32), 10, seed=0)


def describe_machine() -> list[str]:
    """Return the versions and the devices, which need not work."""
    driver = "unknown"
    with suppress(OSError, subprocess.SubprocessError):
        query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
        driver = subprocess.check_output(query, text=True).partition("\n")[0]
    packages = "fl-lowrank", "flwr", "ray", "torch"
    versions = ", ".join(f"{name} {metadata.version(name)}" for name in packages)
    return [
        f"{platform.system()} {platform.machine()}, Python {platform.python_version()}",
        versions,
        f"NVIDIA driver {driver}, PyTorch built for CUDA {torch.version.cuda}",
    ]


def check_devices() -> str:
    """Run a kernel on each GPU, after hiding the full and unusable ones."""
    placement = place_clients("auto")
    if not placement.num_gpus:
        raise StepError(placement.note.partition(": ")[2] or NO_GPU)
    set_visible_gpus(placement.names or ())
    lines = [placement.note.rstrip(".")] if placement.note else []
    for index in range(placement.num_gpus):
        free, total = torch.cuda.mem_get_info(index)
        name = describe_device(torch.device("cuda", index))
        lines.append(f"{name}, {free / 1e9:.1f} of {total / 1e9:.1f} GB free")
    return "; ".join(lines)


def run_tests(warnings: list[str]) -> str:
    """Run the `TESTS` that need a GPU, and add their warnings to a list.

    No test may be skipped. Another package's warning fails no test.
    """
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--color=no"]
    command += ["-m", "gpu", *TESTS]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    summary = done.stdout.partition(" warnings summary ")[2]
    warnings += dict.fromkeys(_WARNING.findall(summary))
    lines = done.stdout.strip().splitlines() or ["pytest has printed nothing"]
    if done.returncode or "skipped" in lines[-1]:
        print(done.stdout, done.stderr)
        failed = [line for line in lines if line.startswith(("FAILED", "ERROR"))]
        raise StepError("; ".join([lines[-1], *failed[:10]]))
    return lines[-1]


def time_uplink() -> str:
    """Time the default uplink of a ResNet-18 on both devices."""
    cpu_seconds, cpu_bytes = measure_uplink("cpu")
    torch.cuda.reset_peak_memory_stats()
    with _collect_warnings() as warnings:
        gpu_seconds, gpu_bytes = measure_uplink("cuda")
    for text in warnings:
        if GPU_FAILED in text:
            raise StepError(text)
    if not 0.9 * cpu_bytes < gpu_bytes < 1.1 * cpu_bytes:
        raise StepError(f"expected about {cpu_bytes} bytes, found {gpu_bytes}")
    return (
        f"{gpu_seconds:.2f} s per update on the GPU, {cpu_seconds:.2f} s on the CPU "
        f"(threads: {torch.get_num_threads()}); {gpu_bytes / 1e6:.2f} MB against "
        f"{cpu_bytes / 1e6:.2f} MB; peak GPU memory "
        f"{torch.cuda.max_memory_allocated() / 1e6:.0f} MB"
    )


def measure_uplink(device: str) -> tuple[float, int]:
    """Return the seconds and bytes of the last update; the first ones warm up."""
    app = ClientApp(mods=[CompressionMod(device=device)])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        model = message.content["arrays"].to_torch_state_dict()
        update = _draw_resnet_update(message.content["config"]["server-round"])
        arrays = ArrayRecord({n: x + update.get(n, 0) for n, x in model.items()})
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    inner = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    strategy = Compressed(inner, downlink=None)
    initial = ArrayRecord(_build_resnet().state_dict())
    strategy.start(LoopbackGrid(app, 1, raise_errors=True), initial, _NUM_ROUNDS)
    last = strategy.ledger.round(_NUM_ROUNDS)
    return last["encode_seconds"], int(last["bytes_up"])


@contextmanager
def _collect_warnings() -> Iterator[list[str]]:
    warnings = list[str]()

    def collect(record: logging.LogRecord) -> bool:
        warnings.append(record.getMessage())
        return True

    logger = logging.getLogger("flwr")
    logger.addFilter(collect)
    try:
        yield warnings
    finally:
        logger.removeFilter(collect)


def train_on_ray() -> str:
    """Train on Flower's Ray engine, and watch the memory of the GPUs meanwhile."""
    torch.cuda.empty_cache()
    before = least = _count_free_bytes()
    with tempfile.TemporaryDirectory() as out, ThreadPoolExecutor(1) as executor:
        command = [sys.executable, "-m", "simulations", *RAY_RUN]
        command += ["--out", out, "--name", "run"]
        options = {"cwd": ROOT, "capture_output": True, "text": True}
        running = executor.submit(subprocess.run, command, **options)
        while not running.done():
            least = min(least, _count_free_bytes())
            time.sleep(0.2)
        folder = Path(out, "run")
        log = folder / "log.txt"
        text = log.read_text("utf-8", "replace") if log.exists() else ""
        rounds = RunFolder(folder).read_rounds()[1:]
    if running.result().returncode:
        print(text)
        raise StepError(running.result().stderr.strip().rpartition("\n")[2])
    devices = sorted({name for entry in rounds for name in entry["devices"]})
    if not all(name.startswith("cuda") for name in devices):
        raise StepError(f"expected clients on GPUs, found {devices}")
    for line in text.splitlines():
        if GPU_FAILED in line:
            raise StepError(line[line.index(GPU_FAILED) :])
    if (replies := [entry["num_replies"] for entry in rounds]) != [2] * _NUM_ROUNDS:
        print(text)
        raise StepError(f"expected two replies in each round, found {replies}")
    return (
        f"clients on {', '.join(devices)}; last round {rounds[-1]['seconds']:.1f} s, "
        f"loss {rounds[-1]['loss']:.2f}; peak GPU memory of all its processes "
        f"{(before - least) / 1e9:.1f} GB"
    )


def _count_free_bytes() -> int:
    return sum(torch.cuda.mem_get_info(i)[0] for i in range(torch.cuda.device_count()))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the steps, and write the report; return 1 if a step has failed."""
    parser = argparse.ArgumentParser("python -m benchmarks.gpu", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("gpu-report.md"))
    out = parser.parse_args(arguments).out
    lines = ["# GPU report of fl-lowrank", ""]
    lines += [f"- {line}" for line in describe_machine()]
    lines += ["", "| Step | Result | Time | Details |", "|---|---|---|---|"]
    has_failed, warnings = False, list[str]()
    steps: dict[str, Callable[[], str]] = {
        "Devices": check_devices,
        "GPU tests": partial(run_tests, warnings),
        "Default uplink of a ResNet-18": time_uplink,
        "Three rounds on Ray": train_on_ray,
    }
    for name, step in steps.items():
        print(f"{name} ...", flush=True)
        begin = time.monotonic()
        try:
            with quiet(logging.WARNING):
                result, details = "passed", step()
        except Exception as error:  # drivers and compilers raise any class
            is_ours = isinstance(error, StepError | SimulationError)
            text = str(error) if is_ours else f"{type(error).__name__}: {error}"
            result, details, has_failed = "FAILED", " ".join(text.split()), True
        seconds = time.monotonic() - begin
        lines.append(f"| {name} | {result} | {seconds:.0f} s | {details} |")
        if has_failed and step is check_devices:
            break
    if warnings:
        lines += ["", "## Warnings of other packages in the GPU tests", ""]
        lines += [f"- {text}" for text in warnings]
    out.write_text("\n".join(lines) + "\n", "utf-8")
    print("", *lines, "", f"The report is in {out}.", sep="\n")
    return int(has_failed)


if __name__ == "__main__":
    raise SystemExit(main())
