"""Training and evaluation of a model on one device."""

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from logging import WARNING
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from fl_lowrank.flower.internals import log

from ..common.devices import NO_GPU, find_cuda_problem, is_memory_error
from ..common.seeding import seed_generators
from ..errors import SimulationError, choose
from ..models import is_builtin
from ..models.outputs import compute_logits, get_device
from .augmentation import augment_batch

_EVALUATION_BATCH_SIZE = 256
#: The samples that move to a GPU at once. Their augmentation takes five times as much.
_UPLOAD_BYTES = 2**24

PRECISIONS = {"float32": torch.float32, "bfloat16": torch.bfloat16}


@functools.cache
def select_device(name: str = "auto") -> torch.device:
    """Return the device for one of `DEVICES`, and make cuDNN deterministic.

    Other CUDA kernels, such as those that add atomically, may still vary between runs.

    Raises
    ------
    SimulationError
        If the name is ``cuda``, and no kernel runs there.
    """
    if name == "cpu":
        return torch.device("cpu")
    problem = find_cuda_problem()
    if problem is None:
        torch.backends.cudnn.deterministic = True
        torch.backends.cudnn.benchmark = False
        return torch.device("cuda")
    if name == "cuda":
        raise SimulationError(f"expected a GPU for device 'cuda', but {problem}.")
    if problem != NO_GPU:
        log(WARNING, "Training on the CPU, because %s.", problem)
    return torch.device("cpu")


def select_server_device(name: str) -> torch.device:
    """Return the server's device; a cluster's server may lack its clients' GPU."""
    return select_device("cpu" if name == "cpu" else "auto")


class Optimizer(Protocol):
    """The part of the `torch.optim` interface that training uses."""

    def zero_grad(self) -> None:
        """Reset the gradients."""
        ...

    def step(self) -> Any:
        """Update the parameters from their gradients."""
        ...


class SGD:
    """`torch.optim.SGD`, without the seconds that its first use spends on imports."""

    def __init__(
        self,
        model: nn.Module,
        lr: float,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
    ) -> None:
        self._parameters = list(model.parameters())
        self._velocities: list[Tensor] = []
        self._lr = lr
        self._momentum = momentum
        self._weight_decay = weight_decay

    def zero_grad(self) -> None:
        """See `Optimizer`."""
        for p in self._parameters:
            p.grad = None

    @torch.no_grad()
    def step(self) -> None:
        """See `Optimizer`."""
        if not self._velocities:  # created lazily, to match the parameters' layout
            self._velocities = [torch.zeros_like(p) for p in self._parameters]
        pairs = zip(self._parameters, self._velocities, strict=True)
        # Frozen and unused parameters have no gradient.
        if used := [(p, p.grad, v) for p, v in pairs if p.grad is not None]:
            parameters, gradients, velocities = zip(*used, strict=True)
            torch._foreach_mul_(velocities, self._momentum)
            torch._foreach_add_(velocities, gradients)
            if self._weight_decay:
                torch._foreach_add_(velocities, parameters, alpha=self._weight_decay)
            torch._foreach_sub_(parameters, velocities, alpha=self._lr)


def adamw(model: nn.Module, lr: float) -> torch.optim.AdamW:
    """Create PyTorch's AdamW with its default hyperparameters.

    The fused kernel is three times as fast for small parameters.
    """
    return torch.optim.AdamW(model.parameters(), lr=lr, fused=True)


#: Each takes the arguments of `SGD`.
OPTIMIZERS: Mapping[str, Callable[..., Optimizer]] = {
    "sgd": SGD,
    "adamw": lambda model, lr, momentum, weight_decay=0.0: adamw(model, lr),
}


def train_locally(
    model: nn.Module,
    optimizer: Optimizer,
    x: Tensor,
    y: Tensor,
    *,
    batch_size: int,
    seed: int,
    epochs: int = 1,
    steps: int = 0,
    precision: str = "float32",
    augment: str = "none",
    proximal_mu: float = 0.0,
    max_grad_norm: float = 0.0,
) -> float:
    """Train a model in place with cross-entropy, and return the mean loss.

    Batches, augmentation and dropout depend only on the seed. A nonzero `steps`
    overrides `epochs`. `precision` is the dtype of matrix multiplications; parameters,
    sums and optimizer steps are always float32. FedProx's term, `proximal_mu` / 2 times
    the squared distance from the given model, enters the gradients but not the returned
    loss. A nonzero `max_grad_norm` then clips the gradients. No step waits for a GPU.
    """
    x = channels_last(model, x)
    model.train()
    device, parameters = get_device(model), list(model.parameters())
    pulled = [p for p in parameters if proximal_mu and p.requires_grad]
    anchors = [p.detach().clone() for p in pulled]
    losses = []
    num_steps = steps or epochs * math.ceil(len(y) / batch_size)
    batches = [*itertools.islice(_batches(len(y), batch_size, seed), num_steps)]
    with seed_generators(seed, device):
        for samples, labels in _load_batches(x, y, batches, device, augment, seed):
            try:
                with autocast_to(precision, device):
                    logits = compute_logits(model, samples)
                    loss = functional.cross_entropy(logits, labels)
            except Exception as error:
                is_leftover = len(labels) == 1 and min(batch_size, len(y)) > 1
                if is_leftover and not is_memory_error(error):
                    continue  # BatchNorm, or a layer after `squeeze()`, needs two
                raise
            optimizer.zero_grad()
            loss.backward()
            _densify_gradients(parameters)
            if pulled:
                _add_proximal_gradients(pulled, anchors, proximal_mu)
            if max_grad_norm:
                nn.utils.clip_grad_norm_(parameters, max_grad_norm)
            optimizer.step()
            losses.append(loss.detach())
    optimizer.zero_grad()
    if is_builtin(model):
        model.to(memory_format=torch.contiguous_format)
    return float(torch.stack(losses).mean())


def _load_batches(
    x: Tensor,
    y: Tensor,
    batches: Sequence[Tensor],
    device: torch.device,
    augment: str,
    seed: int,
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the augmented samples and the labels of each batch, on a device.

    An upload waits until a GPU has finished its work, so many batches move together.
    """
    rng, count = np.random.default_rng(seed), 1
    if device.type != "cpu":
        count = max(_UPLOAD_BYTES // (len(batches[0]) * x[0].nbytes), 1)
    for some in itertools.batched(batches, count, strict=False):
        chosen, sizes = torch.cat(some).to(y.device), [*map(len, some)]
        samples = augment_batch(x[chosen].to(device), augment, rng, sizes)
        labels = y[chosen].to(device)
        yield from zip(samples.split(sizes), labels.split(sizes), strict=True)


@torch.no_grad()
def _add_proximal_gradients(
    parameters: Sequence[Tensor], anchors: Sequence[Tensor], mu: float
) -> None:
    """Add the gradient of FedProx's term, which unused parameters get too."""
    pulls = torch._foreach_sub([*parameters], [*anchors])
    torch._foreach_mul_(pulls, mu)
    gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
    torch._foreach_add_(gradients, pulls)
    for p, gradient in zip(parameters, gradients, strict=True):
        p.grad = gradient


def _densify_gradients(parameters: Iterable[nn.Parameter]) -> None:
    """Convert the sparse gradients of embeddings, which AdamW rejects."""
    for p in parameters:
        if p.grad is not None and p.grad.is_sparse:
            p.grad = p.grad.to_dense()


def _batches(count: int, size: int, seed: int) -> Iterator[Tensor]:
    # Drawn on the CPU: the same batches on every device.
    generator = torch.Generator().manual_seed(seed)
    while True:
        yield from torch.randperm(count, generator=generator).split(size)


def loss_gradient(
    model: nn.Module, x: Tensor, y: Tensor, batch_size: int | None = None, seed: int = 0
) -> dict[str, Tensor]:
    """Return the gradient of the mean cross-entropy over all samples.

    The gradient is accumulated over batches of up to `batch_size` samples, so that it
    needs no more memory than a training step. The model is left in training mode.
    Dropout depends only on the seed. Frozen and unused parameters get no gradient.
    """
    model.train()
    x = channels_last(model, x)
    trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
    totals: dict[str, Tensor] = {}
    # Batches of equal size, with the two samples that BatchNorm may need.
    num_batches = math.ceil(len(y) / (batch_size or len(y)))
    num_batches = max(min(num_batches, len(y) // 2), 1)
    batches = zip(x.tensor_split(num_batches), y.tensor_split(num_batches), strict=True)
    with seed_generators(seed, get_device(model)):
        for batch_x, batch_y in batches:
            model.zero_grad()
            logits = compute_logits(model, batch_x)
            # Reentrant checkpointing rejects `torch.autograd.grad`.
            functional.cross_entropy(logits, batch_y.to(logits.device)).backward()
            for name, p in trainable.items():
                if p.grad is None:
                    continue
                if name not in totals:
                    totals[name] = torch.zeros_like(p)
                totals[name].add_(p.grad, alpha=len(batch_y) / len(y))
    model.zero_grad()
    return totals


class Scores(NamedTuple):
    """The mean cross-entropy, the accuracy, and the mean recall of the classes."""

    loss: float
    accuracy: float
    balanced_accuracy: float


def evaluate(
    model: nn.Module, x: Tensor, y: Tensor, batch_size: int = _EVALUATION_BATCH_SIZE
) -> tuple[float, float]:
    """Return the mean cross-entropy and the accuracy, as in `compute_scores`."""
    return compute_scores(model, x, y, batch_size)[:2]


@torch.no_grad()
def compute_scores(model: nn.Module, x: Tensor, y: Tensor, batch_size: int) -> Scores:
    """Evaluate a model, with one batch at a time on its device.

    `batch_size` limits the batches of a user's model, whose needs are unknown.
    """
    model.eval()
    x, y = channels_last(model, x), y.cpu()
    size = _EVALUATION_BATCH_SIZE
    if not is_builtin(model):
        size = min(size, batch_size)
    loss, predictions = 0.0, []
    # Functional dropout may stay active in evaluation mode.
    with seed_generators(0, get_device(model)):
        for batch_x, batch_y in zip(x.split(size), y.split(size), strict=True):
            if len(batch_x) == 1 < size and not is_builtin(model):
                # The model's `squeeze()` would remove the batch axis.
                logits = compute_logits(model, torch.cat([batch_x, batch_x]))[:1]
            else:
                logits = compute_logits(model, batch_x)
            labels = batch_y.to(logits.device)
            loss += float(functional.cross_entropy(logits, labels, reduction="sum"))
            predictions.append(logits.argmax(dim=1).cpu())
    sizes = y.flatten().bincount()
    hits = y[torch.cat(predictions) == y].bincount(minlength=len(sizes))
    recalls = hits[sizes > 0].double() / sizes[sizes > 0]
    return Scores(loss / y.numel(), int(hits.sum()) / y.numel(), float(recalls.mean()))


def autocast_to(precision: str, device: torch.device) -> torch.autocast:
    """Return an autocast context for a precision; it is disabled for float32."""
    dtype = choose(PRECISIONS, precision, "precision")
    return torch.autocast(device.type, dtype, enabled=dtype is not torch.float32)


def channels_last(model: nn.Module, x: Tensor) -> Tensor:
    """Convert a batch of images and the model to the channels-last memory format.

    Convolutions are then 1.4 times as fast on a CPU. The model is converted in place.
    Nothing changes if the inputs are not images, or if the model is not built in: its
    code may call `view`, which fails in that format.
    """
    if x.ndim != 4 or not is_builtin(model):
        return x
    model.to(memory_format=torch.channels_last)
    return x.to(memory_format=torch.channels_last)
