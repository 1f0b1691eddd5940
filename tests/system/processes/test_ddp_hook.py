"""Tests for the DDP communication hook, in two real processes."""

import io
import os
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import fl_lowrank as fll
from fl_lowrank.research.ddp_comm_hooks import CompressionState, compression_hook
from tests.support.ddp_processes import COUNT, Processes
from tests.support.sources import ROOT

PAGE = ROOT / "docs" / "how-to" / "pytorch.md"
SHAPES = {"conv": (8, 3, 3, 3), "bias": (8,), "wide": (40, 90), "scalar": ()}
TOPK = "topk(fraction=0.05) >> natural()"
#: Starting a process group takes several seconds.
Steps = list[dict[str, Tensor]]


class Given(nn.Module):
    """A model whose gradients equal its inputs."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape, dtype=dtype)))

    def forward(self, gradients: Mapping[str, Tensor]) -> Tensor:
        parts = [(p * gradients[name]).sum() for name, p in self.named_parameters()]
        return torch.stack(parts).sum()


def gradient(rank: int, step: int) -> dict[str, Tensor]:
    draws = fll.rng.stream(5, rank, step)
    return {name: draws.child(name).normal(*shape) for name, shape in SHAPES.items()}


def mean_gradient(step: int) -> dict[str, Tensor]:
    both = [gradient(rank, step) for rank in range(COUNT)]
    return {name: (both[0][name] + both[1][name]) / COUNT for name in SHAPES}


def make_ddp(
    compressor: str,
    feedback: str = "ef",
    *,
    dtype: torch.dtype = torch.float32,
    bucket_mb: float = 25,
    **settings: Any,
) -> tuple[DistributedDataParallel, CompressionState]:
    model = DistributedDataParallel(Given(dtype), bucket_cap_mb=bucket_mb)
    state = CompressionState(model, compressor, feedback, **settings)
    model.register_comm_hook(state, compression_hook)
    return model, state


def backward(
    model: DistributedDataParallel, inputs: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    model.zero_grad()
    model(inputs).backward()
    return {n: p.grad.clone() for n, p in model.module.named_parameters()}


def train(rank: int, steps: int, *arguments: Any, **settings: Any) -> Steps:
    model, _ = make_ddp(*arguments, **settings)
    return [backward(model, gradient(rank, step)) for step in range(steps)]


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with Processes(tmp_path_factory.mktemp("group")) as found:
        yield found


def assert_same(one: Steps, other: Steps) -> None:
    for step, (left, right) in enumerate(zip(one, other, strict=True)):
        for name in SHAPES:
            assert torch.equal(left[name], right[name]), f"step {step}: {name}"


@pytest.mark.parametrize(
    ("compressor", "feedback"),
    [
        (TOPK, "ef"),
        ("powersgd(rank=2)", "ef21"),
        ("randk(fraction=0.4)", "diana"),
        ("*: sketch(fraction=0.05, capacity=0.4)", "ef"),
        ('budget(bytes=900, method="topk")', "ef21sgdm"),
        ("bias, scalar: f16(); *: topk(fraction=linear(0.5, 0.1, rounds=4))", "ef"),
        ("flat(inner=eden(bits=2))", "plain"),
    ],
)
def test_gradients_agree_across_ranks_and_bucket_sizes(
    processes: Processes, compressor: str, feedback: str
) -> None:
    one, other = processes.run(train, 4, compressor, feedback)
    assert_same(one, other)
    for found in processes.run(train, 4, compressor, feedback, bucket_mb=0.001):
        assert_same(found, one)


def test_identity_gives_the_mean(processes: Processes) -> None:
    for found in processes.run(train, 2, "identity()", "plain"):
        for step, gradients in enumerate(found):
            torch.testing.assert_close(gradients, mean_gradient(step))


def train_and_get_residual(
    rank: int, steps: int, dtype: torch.dtype
) -> tuple[Steps, dict[str, Tensor]]:
    model, state = make_ddp(TOPK, dtype=dtype)
    found = [backward(model, gradient(rank, step)) for step in range(steps)]
    return found, state.state_dict()["mean"]["memory"]


@pytest.mark.parametrize(
    ("dtype", "rounding"),
    [(torch.float32, 1e-6), (torch.bfloat16, 2.0**-8), (torch.float16, 2.0**-11)],
)
def test_compression_error_is_kept_as_residual(
    processes: Processes, dtype: torch.dtype, rounding: float
) -> None:
    """Applied gradients + mean residual = sum of all gradients.

    The tolerance covers rounding to the gradients' dtype, before and after they are
    sent.
    """
    steps = 6
    (found, residual), (other, other_residual) = processes.run(
        train_and_get_residual, steps, dtype
    )
    assert_same(found, other)
    for name in SHAPES:
        assert residual[name].dtype == torch.float32
        mean_residual = (residual[name] + other_residual[name]) / COUNT
        applied = torch.stack([g[name].float() for g in found])
        inputs = torch.stack([mean_gradient(step)[name] for step in range(steps)])
        assert found[0][name].dtype == dtype
        if name == "wide":
            assert 0.02 < float((applied[0] != 0).float().mean()) < 0.11
        tolerance = rounding * (applied.abs().sum(0) + 4.0 * steps)
        assert bool(
            ((applied.sum(0) + mean_residual - inputs.sum(0)).abs() <= tolerance).all()
        )


def test_warm_up_steps_are_uncompressed(processes: Processes) -> None:
    for found in processes.run(train, 4, TOPK, start_compression_iter=2):
        kept = [float((g["wide"] != 0).float().mean()) for g in found]
        torch.testing.assert_close(found[:2], [mean_gradient(0), mean_gradient(1)])
        assert max(kept[2:]) <= 0.1


def train_with_overflow(rank: int) -> tuple[Steps, dict[str, Tensor]]:
    """Process 1 has an infinite gradient in the second of three steps."""
    model, state = make_ddp(TOPK)
    found = []
    for step in range(3):
        inputs = gradient(rank, step)
        if (rank, step) == (1, 1):
            inputs["wide"][3, 4] = torch.inf
        found.append(backward(model, inputs))
    return found, state.state_dict()["mean"]["memory"]


def test_infinite_gradients_reach_all_ranks_but_not_the_residual(
    processes: Processes,
) -> None:
    (found, residual), (other, other_residual) = processes.run(train_with_overflow)
    assert_same(found, other)
    uncompressed = mean_gradient(1)
    uncompressed["wide"][3, 4] = torch.inf
    torch.testing.assert_close(found[1], uncompressed)
    for name in SHAPES:
        inputs = mean_gradient(0)[name] + mean_gradient(2)[name]
        mean_residual = (residual[name] + other_residual[name]) / COUNT
        torch.testing.assert_close(
            found[0][name] + found[2][name] + mean_residual, inputs
        )


def train_with_loss_scales(rank: int, scales: list[float]) -> Steps:
    """Train with a `GradScaler`, and return the unscaled gradients."""
    scaler = torch.amp.GradScaler("cpu", init_scale=scales[0])
    model, _ = make_ddp(TOPK, scaler=scaler)
    found = []
    for step, scale in enumerate(scales):
        model.zero_grad()
        loss = scaler.scale(model(gradient(rank, step)))
        if step:  # the scaler is initialized by its first loss
            scaler.update(scale)
            loss = scaler.scale(model(gradient(rank, step)))
        loss.backward()
        named = model.module.named_parameters()
        found.append({name: p.grad / scale for name, p in named})
    return found


def test_loss_scale_may_change_between_steps(processes: Processes) -> None:
    scales = [8.0, 1024.0, 2.0, 2.0]
    one, other = processes.run(train_with_loss_scales, scales)
    assert_same(one, other)
    assert_same(one, processes.run(train, len(scales), TOPK)[0])


def train_and_resume(rank: int, feedback: str) -> Steps:
    """Train for two steps, then resume in a new model from the saved state."""
    model, state = make_ddp(TOPK, feedback, start_compression_iter=1)
    found = [backward(model, gradient(rank, step)) for step in range(2)]
    file = io.BytesIO()
    torch.save(state.state_dict(), file)
    file.seek(0)
    model, state = make_ddp(TOPK, feedback, start_compression_iter=1)
    state.load_state_dict(torch.load(file, weights_only=True))
    return found + [backward(model, gradient(rank, step)) for step in range(2, 5)]


@pytest.mark.parametrize("feedback", ["ef", "ef21", "ef21sgdm"])
def test_training_resumes_from_a_state_dict(
    processes: Processes, feedback: str
) -> None:
    uninterrupted = processes.run(train, 5, TOPK, feedback, start_compression_iter=1)
    for found in processes.run(train_and_resume, feedback):
        assert_same(found, uninterrupted[0])


def train_with_uneven_inputs(rank: int) -> Steps:
    """Process 1 has one more batch than process 0."""
    model, _ = make_ddp(TOPK)
    with model.join():
        return [backward(model, gradient(rank, step)) for step in range(2 + rank)]


def test_processes_may_have_unequal_numbers_of_batches(processes: Processes) -> None:
    one, other = processes.run(train_with_uneven_inputs)
    assert_same(one, other[:2])
    assert bool(other[2]["wide"].any())


def accumulate_gradients(rank: int) -> dict[str, Tensor]:
    model, state = make_ddp("identity()", "plain")
    with model.no_sync():
        model(gradient(rank, 0)).backward()
    model(gradient(rank, 1)).backward()
    assert state.iteration == 1
    return {name: p.grad for name, p in model.module.named_parameters()}


def test_accumulated_gradients_are_sent_once(processes: Processes) -> None:
    for found in processes.run(accumulate_gradients):
        expected = {n: mean_gradient(0)[n] + mean_gradient(1)[n] for n in SHAPES}
        torch.testing.assert_close(found, expected)


class Complex(Given):
    """A model with complex and real parameters, whose gradients equal its inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Parameter(torch.zeros(SHAPES["conv"], dtype=torch.complex64))
        self.wide = nn.Parameter(torch.zeros(90, 40, dtype=torch.complex64).T)
        self.scalar = nn.Parameter(torch.zeros((), dtype=torch.complex128))

    def forward(self, gradients: Mapping[str, Tensor]) -> Tensor:
        named = self.named_parameters()
        return sum((p * gradients[name].conj()).real.sum() for name, p in named)


def train_complex(rank: int, compressor: str | None) -> tuple[Steps, int, int]:
    """Return the gradients, and the dense and sent bytes; None means plain DDP.

    Step 0 is a warm-up, and step 2 has an infinite imaginary part in process 1.
    """
    model = DistributedDataParallel(Complex())
    state = CompressionState(model, compressor or TOPK, start_compression_iter=1)
    if compressor is not None:
        model.register_comm_hook(state, compression_hook)
    found = []
    for step in range(4):
        real, imag = gradient(rank, step), gradient(rank, step + 4)
        if (rank, step) == (1, 2):
            imag["wide"][-1, -1] = torch.inf
        inputs = {name: torch.complex(real[name], imag[name]) for name in SHAPES}
        gradients = backward(model, inputs)
        assert bool(gradients["wide"].isfinite().all()) == (step != 2)
        if step != 2:
            found.append(gradients)
    return found, state.bytes_dense, state.bytes_sent


def test_complex_gradients_are_averaged(processes: Processes) -> None:
    (plain, _, _), _ = processes.run(train_complex, None)
    step_bytes = sum(p.nbytes for p in Complex().parameters())
    for found, dense, sent in processes.run(train_complex, "identity()"):
        torch.testing.assert_close(found, plain, rtol=1e-6, atol=1e-6)
        assert dense == 4 * step_bytes
        assert sent == pytest.approx(dense, rel=0.01)
    (one, _, sent), (other, _, _) = processes.run(train_complex, TOPK)
    assert_same(one, other)
    assert sent < 2.1 * step_bytes  # two steps are uncompressed


def error_for_fault(rank: int, fault: str) -> str:
    """Inject a fault into process 1, and return this process's error message."""
    settings: dict[str, Any] = {"feedback": "ef(precision=float16)"}
    if (fault, rank) == ("settings", 1):
        settings["start_compression_iter"] = 1
    model, state = make_ddp(TOPK, **settings)
    inputs = gradient(rank, 0)
    if (fault, rank) == ("gradients", 1):
        inputs["wide"] *= 1e6
    if (fault, rank) == ("step", 1):
        state.load_state_dict(state.state_dict() | {"iteration": 7})
    with pytest.raises(Exception, match=r"CompressionState|float16") as caught:
        backward(model, inputs)
    return str(caught.value)


@pytest.mark.parametrize(
    ("fault", "messages"),
    [
        ("gradients", ("process 1 could not compress", "float16 cannot hold")),
        ("settings", ("found other settings in process 1", "settings in process 0")),
        ("step", ("at step 0 with .* found step 7 in process 1", "found step 0")),
    ],
)
def test_a_failing_process_does_not_block_the_others(
    processes: Processes, fault: str, messages: tuple[str, str]
) -> None:
    found = processes.run(error_for_fault, fault)
    for text, expected in zip(found, messages, strict=True):
        assert re.search(expected, text)


def error_for_mistake(rank: int, kind: str) -> str:
    """Make a configuration mistake, and return its error message."""
    del rank
    _, state = make_ddp(TOPK)
    saved = state.state_dict()
    mistakes: dict[str, Callable[[], Any]] = {
        "pair": lambda: make_ddp("randk(fraction=0.01)", "ef"),
        "name": lambda: make_ddp("bais: f16(); *: topk(k=1)"),
        "importance": lambda: make_ddp("md_greedy(fraction=0.1)"),
        "model": lambda: CompressionState(Given(), TOPK),  # type: ignore[arg-type]
        "rank": lambda: state.load_state_dict(saved | {"rank": 5}),
        "feedback": lambda: make_ddp(TOPK, "ef21")[1].load_state_dict(saved),
    }
    with pytest.raises(fll.errors.CompressionError) as caught:
        mistakes[kind]()
    return str(caught.value)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("pair", 'feedback="ef" cannot be used with randk.*shrunk'),
        ("name", "'bais' matches no array of the model; did you mean 'bias'"),
        ("importance", "importance weights.*use topk"),
        ("model", "expected a DistributedDataParallel.*found a Given"),
        ("rank", "found that of process 5 of 2"),
        ("feedback", "expected a state of feedback ef21.*found one of ef"),
    ],
)
def test_configuration_mistakes_are_reported_before_training(
    processes: Processes, kind: str, message: str
) -> None:
    for found in processes.run(error_for_mistake, kind):
        assert re.search(message, found)


def run_documented_examples(
    rank: int, folder: str
) -> tuple[Steps, Steps, dict[str, Tensor]]:
    """Run the code blocks of docs/how-to/pytorch.md in order."""
    os.chdir(folder)
    hook, save, loop, one_way = re.findall(
        r"^```python\n(.*?)^```", PAGE.read_text(encoding="utf-8"), re.DOTALL | re.M
    )
    names: dict[str, Any] = {
        "DistributedDataParallel": DistributedDataParallel,
        "torch": torch,
        "network": Given(),
        "rank": rank,
    }
    exec(hook, names)
    hooked = [backward(names["model"], gradient(rank, step)) for step in range(2)]
    exec(save, names)
    assert names["state"].iteration == 2

    def exchange(data: bytes) -> list[bytes]:
        messages = [b""] * COUNT
        dist.all_gather_object(messages, data)
        return messages

    model = Given()
    parameters = {name: p.detach() for name, p in model.named_parameters()}
    names |= {
        "model": model,
        "batches": [(gradient(rank, step), None) for step in range(2)],
        "loss_of": lambda found, _: found,
        "exchange": exchange,
        "optimizer": torch.optim.SGD(model.parameters(), 1.0),
    }
    exec(loop, names)
    looped = [{name: -p for name, p in parameters.items()}]
    received = []
    names |= {"update": gradient(rank, 0), "seed": 0, "step": 0}
    names["send"] = lambda data: received.append(data) or True
    exec(one_way, names)
    sent = fll.ModelCodec.decode(received[0], names["layout"])
    left = {name: x + names["memory"][name] for name, x in sent.items()}
    return hooked, looped, left


def test_the_documented_example_runs(processes: Processes, tmp_path: Path) -> None:
    expected, _ = processes.run(train, 2, TOPK.replace("0.05", "0.01"))
    for rank, found in enumerate(processes.run(run_documented_examples, str(tmp_path))):
        hooked, (moved,), left = found
        assert_same(hooked, expected)
        for name in SHAPES:
            torch.testing.assert_close(
                moved[name], expected[0][name] + expected[1][name]
            )
        torch.testing.assert_close(left, gradient(rank, 0))


def train_on_gpu(rank: int, steps: int) -> tuple[Steps, Steps]:
    """Return the gradients with NCCL, and those of a plain `CompressedMean`."""
    model = DistributedDataParallel(Given().cuda())
    state = CompressionState(model, TOPK, start_compression_iter=1)
    model.register_comm_hook(state, compression_hook)
    mean = fll.CompressedMean(gradient(rank, 0), TOPK, rank=rank)
    found, expected = [], [gradient(rank, 0)]
    for step in range(steps):
        inputs = gradient(rank, step)
        on_gpu = backward(model, {name: x.cuda() for name, x in inputs.items()})
        found.append({name: x.cpu() for name, x in on_gpu.items()})
        if step:
            expected.append(mean.decode([mean.encode(inputs)]))
    return found, expected


@pytest.mark.gpu
def test_hook_works_with_nccl(tmp_path: Path) -> None:
    with Processes(tmp_path, count=1, backend="nccl") as one:
        ((found, expected),) = one.run(train_on_gpu, 4)
    torch.testing.assert_close(found, expected)
