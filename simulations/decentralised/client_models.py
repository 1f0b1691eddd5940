"""The clients' models, stored as rows of one tensor, and their local training."""

from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap
from torch.nn import functional

from fl_lowrank.research.consensus import Flows, rounding_residual
from fl_lowrank.research.consensus.choco import rows_as_tensors
from fl_lowrank.wire.payloads import TensorLayout

from ..local.training import autocast_to, channels_last

_RECOMPUTE_SAMPLES = 1024
_RECOMPUTE_BATCH_SIZE = 256
_IMAGES_NDIM = 4

type Batch = tuple[int, Tensor, Tensor]  # client, samples, labels


class ClientModels:
    """The models of all clients, which start from the same weights.

    To evaluate a client, its row is loaded into `model`, which also determines the
    device and the dtype of training.

    Attributes
    ----------
    parameters, statistics : Tensor
        Shapes (clients, d) and (clients, s): the parameters, and the floating-point
        buffers such as BatchNorm running statistics.
    velocities : Tensor | None
        Shape (clients, d): each client's momentum buffer; None without momentum.
    layout : dict[str, TensorLayout]
        The tensors that make up a row of `parameters`.
    """

    def __init__(
        self,
        model: nn.Module,
        num_clients: int,
        *,
        momentum: float,
        precision: str,
        weight_decay: float = 0.0,
    ) -> None:
        self.model = model
        self.momentum = momentum
        self.weight_decay = weight_decay
        self.precision = precision
        self._named = dict(model.named_parameters())
        self._buffers = [b for b in model.buffers() if b.dtype.is_floating_point]
        self.layout = {
            k: TensorLayout(tuple(p.shape), p.dtype) for k, p in self._named.items()
        }
        parameters, statistics = self.flat_state()
        self.parameters = parameters.repeat(num_clients, 1)
        self.statistics = statistics.repeat(num_clients, 1)
        self.velocities = torch.zeros_like(self.parameters) if momentum else None
        self._parameters_rest, self._statistics_rest = (
            torch.zeros_like(x, dtype=rounding_residual.DTYPE)
            for x in (self.parameters, self.statistics)
        )
        self._vectorised = _is_vectorisable(model)
        self._gradients = vmap(grad_and_value(self._loss))

    def train(self, batches: Sequence[Batch], lr: float) -> float:
        """Take one SGD step on each batch, and return the mean cross-entropy.

        There is at most one batch per client; clients without a batch are unchanged.
        Models that consist of linear layers only are trained together with `vmap`.
        Other models are trained one after another, which is faster than batched
        convolutions.
        """
        if self._vectorised:
            clients = torch.tensor([client for client, _, _ in batches])
            x = torch.stack([x for _, x, _ in batches])
            y = torch.stack([y for _, _, y in batches])
            rows = self.parameters[clients.to(self.parameters.device)]
            found, losses = self._gradients(rows, x, y)
            for (client, _, _), gradient in zip(batches, found, strict=True):
                self._sgd_step(client, rows_as_tensors(gradient, self.layout), lr)
            return float(losses.mean())
        return sum(self._train_one(*batch, lr) for batch in batches) / len(batches)

    def mix_all(self, flows: Flows, edges: Tensor) -> None:
        """Mix the parameters and the buffers along `edges`, in the given order."""
        rounding_residual.add_corrections(
            self.parameters,
            self._parameters_rest,
            lambda part: flows.of(x := self.parameters[:, part], x.shape[1], edges),
            flows.topology.vertices_at(edges),
        )
        self.mix_statistics(flows, edges)

    def mix_statistics(self, flows: Flows, edges: Tensor) -> None:
        """Mix only the buffers; the arguments are those of `mix_all`."""
        rounding_residual.add_corrections(
            self.statistics,
            self._statistics_rest,
            lambda part: flows.of(self.statistics[:, part], 0, edges),
            flows.topology.vertices_at(edges),
        )

    def load(self, parameters: Tensor, statistics: Tensor) -> nn.Module:
        """Load one row of parameters and one row of buffers into the model.

        The returned module is shared by all clients.
        """
        with torch.no_grad():
            for p, value in zip(
                self._named.values(),
                rows_as_tensors(parameters, self.layout).values(),
                strict=True,
            ):
                p.copy_(value)
            self._load_statistics(statistics)
        return self.model

    def flat_state(self) -> tuple[Tensor, Tensor]:
        """Return a copy of the model's parameters and buffers, as flat rows."""
        parameters = _flat(self._named.values())
        return parameters, _flat(self._buffers).to(parameters)

    @torch.no_grad()
    def recomputed(self, parameters: Tensor, x: Tensor) -> Tensor:
        """Recompute the BatchNorm running statistics, and return them as a row.

        The statistics are averaged over the batches of the first 1024 samples.
        """
        model = self.load(parameters, self.statistics[0]).train()
        layers = [
            m for m in model.modules() if isinstance(m, nn.modules.batchnorm._BatchNorm)
        ]
        momenta = [layer.momentum for layer in layers]
        for layer in layers:
            layer.reset_running_stats()
            layer.momentum = None  # a mean over all batches
        for batch in x[:_RECOMPUTE_SAMPLES].split(_RECOMPUTE_BATCH_SIZE):
            model(channels_last(model, batch))
        for layer, momentum in zip(layers, momenta, strict=True):
            layer.momentum = momentum
        return _flat(self._buffers).to(parameters)

    def _load_statistics(self, statistics: Tensor) -> None:
        start = 0
        for buffer in self._buffers:
            part = statistics[start : start + buffer.numel()]
            buffer.copy_(part.view(buffer.shape))
            start += buffer.numel()

    def _train_one(self, client: int, x: Tensor, y: Tensor, lr: float) -> float:
        self._load_statistics(self.statistics[client])
        model, x = self.model.train(), channels_last(self.model, x)
        # Train in place: with small batches, a copy would take as long as the step.
        rows = rows_as_tensors(self.parameters[client], self.layout)
        leaves = {name: _leaf(value, like=x) for name, value in rows.items()}
        with autocast_to(self.precision, y.device):
            loss = functional.cross_entropy(functional_call(model, leaves, (x,)), y)
        found = torch.autograd.grad(loss, list(leaves.values()))
        self._sgd_step(client, dict(zip(leaves, found, strict=True)), lr)
        if self._buffers:
            self.statistics[client] = _flat(self._buffers)
        return float(loss.detach())

    def _loss(self, row: Tensor, x: Tensor, y: Tensor) -> Tensor:
        values = rows_as_tensors(row, self.layout)
        with autocast_to(self.precision, y.device):
            return functional.cross_entropy(
                functional_call(self.model, values, (x,)), y
            )

    def _sgd_step(
        self, client: int, gradients: Mapping[str, Tensor], lr: float
    ) -> None:
        parameters = rows_as_tensors(self.parameters[client], self.layout)
        velocities = dict[str, Tensor]()
        if self.velocities is not None:
            velocities = rows_as_tensors(self.velocities[client], self.layout)
        for name, gradient in gradients.items():
            step = gradient.contiguous()
            if self.weight_decay:
                step = step.add(parameters[name], alpha=self.weight_decay)
            if velocities:
                step = velocities[name].mul_(self.momentum).add_(step)
            parameters[name].sub_(step, alpha=lr)


def _leaf(value: Tensor, like: Tensor) -> Tensor:
    """Return an autograd leaf; convolution kernels get the images' memory format."""
    if value.ndim == like.ndim == _IMAGES_NDIM:
        value = value.contiguous(memory_format=torch.channels_last)
    return value.detach().requires_grad_()


def _flat(tensors: Iterable[Tensor]) -> Tensor:
    parts = [tensor.detach().reshape(-1) for tensor in tensors]
    return torch.cat(parts) if parts else torch.zeros(0)


def _is_vectorisable(model: nn.Module) -> bool:
    with_parameters = [m for m in model.modules() if list(m.parameters(recurse=False))]
    return all(isinstance(m, nn.Linear) for m in with_parameters)
