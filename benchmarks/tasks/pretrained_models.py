"""The pretrained models and the fine-tuning tasks of `benchmarks.pretrained`.

Except in `build_whole_model_task`, only the last blocks are trained. Their input
activations are computed once and cached in the temporary folder, so that local training
takes half a second on one core. The models come from Hugging Face.

====== =============================================================================
images dinov2-small on 1,500 images of CIFAR-10, with non-IID labels
text   distilgpt2 on speeches of ten roles of Shakespeare, the text of
       ``examples/finetuning``; each client has one or two roles. The task is
       next-token prediction over the 6,000 tokens that occur in the text
====== =============================================================================
"""

import json
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate

from simulations.data import load_dataset

_SPEECHES = Path(__file__).parents[2] / "examples/finetuning/finetuning/plays.jsonl"
DINO = "facebook/dinov2-small"
_LENGTH = 32  # tokens per text sample
_ALPHA = 0.3  # concentration of the Dirichlet label distribution


class LastBlocks(nn.Module):
    """The last blocks of a transformer, its normalisation and a head."""

    def __init__(
        self, blocks: Sequence[nn.Module], norm: nn.Module, head: nn.Module, only: Any
    ) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(blocks)
        self.norm, self.head = norm, head
        self.only = only  # the positions that the head sees

    def forward(self, hidden: Tensor) -> Tensor:
        """Compute the output from the activations of the preceding blocks."""
        for block in self.blocks:
            found = block(hidden)
            hidden = found[0] if isinstance(found, tuple) else found
        out: Tensor = self.head(self.norm(hidden)[:, self.only])
        return out


class SquareAdapter(nn.Module):
    """LoRA-XS: a frozen layer plus a small trainable square between two fixed factors.

    The fixed factors are the layer's leading singular vectors, which each client
    computes locally. Averaging the square matrices averages the weight deltas exactly,
    which is not true for LoRA's two factors. K. Balazy, M. Banaei, K. Aberer, J. Tabor,
    2024, arXiv 2405.17604.
    """

    def __init__(self, layer: nn.Module, rank: int) -> None:
        super().__init__()
        self.layer = layer
        weight = layer.weight.detach()
        # The layers of GPT-2 store their matrices transposed.
        weight = weight.T if isinstance(layer, nn.Linear) else weight
        left, values, right = torch.linalg.svd(weight, full_matrices=False)
        self.register_buffer("down", left[:, :rank] * values[:rank])
        self.register_buffer("up", right[:rank].clone())
        self.square = nn.Parameter(torch.zeros(rank, rank))

    def forward(self, x: Tensor) -> Tensor:
        """Add the adapter's output to the layer's."""
        return self.layer(x) + x @ self.down @ self.square @ self.up


@dataclass(frozen=True)
class Samples:
    """The input activations of the first trained block, and the labels."""

    train_x: Tensor
    train_y: Tensor
    test_x: Tensor
    test_y: Tensor


@dataclass(frozen=True)
class Task:
    """A network, its data and hyperparameters; frozen parameters are not trained."""

    network: nn.Module
    samples: Samples
    clients: list[Tensor]
    lr: float
    batch: int


class ImageClassifier(nn.Module):
    """A whole vision transformer with a new head."""

    def __init__(self, backbone: nn.Module) -> None:
        super().__init__()
        self.backbone, self.head = backbone, nn.Linear(384, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Classify images, which are enlarged to 4 x 4 patches."""
        found = self.backbone(interpolate(x, 56, mode="bilinear"))
        out: Tensor = self.head(found.pooler_output)
        return out


def build_whole_model_task(*, num_clients: int, seed: int) -> Task:
    """Build the image classification task in which all weights are trained."""
    from transformers import AutoModel

    backbone, data = AutoModel.from_pretrained(DINO), load_dataset("cifar10", 1500)
    samples = Samples(data.train_x, data.train_y, data.test_x[:200], data.test_y[:200])
    torch.manual_seed(seed)
    clients = _split_by_label(samples.train_y, num_clients, seed)
    return Task(ImageClassifier(backbone).eval(), samples, clients, 1e-5, 16)


def _split_by_label(labels: Tensor, num_clients: int, seed: int) -> list[Tensor]:
    """Return the indices of each client's samples, with non-IID labels."""
    draws = np.random.default_rng(seed)
    clients: list[list[int]] = [[] for _ in range(num_clients)]
    for label in range(10):
        own = np.flatnonzero(labels.numpy() == label)
        shares = np.cumsum(draws.dirichlet([_ALPHA] * num_clients))
        ends = (shares * len(own)).astype(int)[:-1]
        for client, more in zip(clients, np.split(own, ends), strict=True):
            client.extend(more)
    return [torch.tensor(client, dtype=torch.int64) for client in clients]


def images(*, adapters: bool, num_clients: int, seed: int, square: int = 0) -> Task:
    """Build the image classification task."""
    from transformers import AutoModel

    model = AutoModel.from_pretrained(DINO).eval()
    layers = model.encoder.layer
    count = 2 if adapters else 1

    def read() -> Iterator[Tensor]:
        data = load_dataset("cifar10")
        for x, y in (
            (data.train_x[:1500], data.train_y[:1500]),
            (data.test_x[:500], data.test_y[:500]),
        ):
            yield compute_block_inputs(
                model, layers[-count], interpolate(x, 56, mode="bilinear")
            )
            yield y

    samples = load_cached_samples(f"dinov2-cifar10-{count}", read)
    torch.manual_seed(seed)
    head = nn.Linear(384, 10)
    nn.init.zeros_(head.weight)
    nn.init.zeros_(head.bias)
    network: nn.Module = LastBlocks(layers[-count:], model.layernorm, head, 0)
    if adapters:
        network = _with_adapters(network, ["fc1", "fc2"], ["head"], square)
    parts = _split_by_label(samples.train_y, num_clients, seed)
    lr = 3e-3 if square else 1e-3 if adapters else 3e-4
    return Task(network, samples, parts, lr, 16)


def text(*, adapters: bool, num_clients: int, seed: int, square: int = 0) -> Task:
    """Build the next-token prediction task."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    name = "distilbert/distilgpt2"
    model = AutoModelForCausalLM.from_pretrained(name).eval()
    layers = model.transformer.h
    count = 2 if adapters else 1
    speeches = map(json.loads, _SPEECHES.read_text("utf-8").splitlines())
    whole = "".join("{role}:\n{text}\n\n".format(**speech) for speech in speeches)
    tokens = AutoTokenizer.from_pretrained(name)(whole, verbose=False)["input_ids"]
    known, labels = torch.tensor(tokens).unique(return_inverse=True)

    def read() -> Iterator[Tensor]:
        size = len(tokens) // (_LENGTH + 1) * (_LENGTH + 1)
        x, y = (t[:size].view(-1, _LENGTH + 1) for t in (known[labels], labels))
        for chosen in (slice(1, None, 5), slice(0, None, 30)):
            yield compute_block_inputs(
                model.transformer, layers[-count], x[chosen, :-1]
            )
            yield y[chosen, 1:]

    samples = load_cached_samples(f"distilgpt2-plays-{count}", read)
    torch.manual_seed(seed)
    head = nn.Linear(768, len(known), bias=False)
    head.weight = nn.Parameter(model.lm_head.weight[known].detach().clone())
    network: nn.Module = LastBlocks(
        layers[-count:], model.transformer.ln_f, head, slice(None)
    )
    head.requires_grad_(requires_grad=False)
    if adapters:
        network = _with_adapters(network, ["c_attn", "c_fc", "c_proj"], [], square)
    parts = list(torch.arange(len(samples.train_y)).tensor_split(num_clients))
    lr = 1e-2 if square else 1e-3 if adapters else 1e-4
    return Task(network, samples, parts, lr, 4)


TASKS: dict[str, Callable[..., Task]] = {"images": images, "text": text}


def _with_adapters(
    network: nn.Module, layers: list[str], whole: list[str], square: int
) -> nn.Module:
    """Add LoRA adapters to ``layers``, or LoRA-XS adapters of rank ``square``.

    The modules named in ``whole`` are trained in full.
    """
    from peft import LoraConfig, get_peft_model

    if square:
        for name, parameter in network.named_parameters():
            parameter.requires_grad_(name.partition(".")[0] in whole)
        for name, layer in list(network.named_modules()):
            if name.rpartition(".")[2] in layers:
                network.set_submodule(name, SquareAdapter(layer, square))
        return network
    is_gpt = "c_fc" in layers  # which stores its matrices transposed
    config = LoraConfig(
        r=8,
        lora_alpha=16,
        target_modules=layers,
        modules_to_save=whole or None,
        fan_in_fan_out=is_gpt,
    )
    # Any module works, although the annotation asks for a transformers model.
    return get_peft_model(network, config)  # type: ignore[arg-type]


@torch.no_grad()
def compute_block_inputs(model: nn.Module, block: nn.Module, x: Tensor) -> Tensor:
    """Return the input activations of a block for some samples."""
    found: list[Tensor] = []
    hook = block.register_forward_pre_hook(lambda _, given: found.append(given[0]))
    for part in x.split(64):
        model(part)
    hook.remove()
    return torch.cat(found)


def load_cached_samples(name: str, read: Callable[[], Iterator[Tensor]]) -> Samples:
    """Load samples from the cache in the temporary folder, or compute them."""
    path = Path(tempfile.gettempdir(), f"fl-lowrank-{name}.pt")
    if not path.exists():
        torch.save(list(read()), path)
    return Samples(*torch.load(path))
