"""The models of `benchmarks.whole_model`, and their local training."""

from dataclasses import dataclass
from functools import cached_property

import torch
from flwr.app import Array, ArrayRecord
from torch import Tensor

from fl_lowrank.rng import stream

_SENTENCES = (
    "To be, or not to be: that is the question.",
    "All the world's a stage, and all the men and women merely players.",
    "Now is the winter of our discontent made glorious summer by this sun of York.",
    "Friends, Romans, countrymen, lend me your ears.",
    "The course of true love never did run smooth.",
)
_RANK = 32  # of each of the two low-rank parts of a synthetic update


@dataclass(frozen=True)
class Synthetic:
    """Random weights in the shapes of a transformer, whose training takes little RAM.

    Like a real update, that of a matrix is of low rank plus noise. Half of its
    directions are common to all clients.
    """

    millions: float

    @cached_property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """An embedding, and blocks of four layers; 768 wide at 125 million."""
        width = 128 * max(round(6 * (self.millions / 125) ** (1 / 3)), 2)
        layers = {"qkv": (3, 1), "out": (1, 1), "up": (4, 1), "down": (1, 4)}
        shapes: dict[str, tuple[int, ...]] = {"embedding.weight": (16 * width, width)}
        size, block = 16 * width**2, 0
        while size < 1e6 * self.millions:
            for layer, (m, n) in layers.items():
                shapes[f"blocks.{block}.{layer}.weight"] = m * width, n * width
                shapes[f"blocks.{block}.{layer}.bias"] = (m * width,)
            size, block = size + 12 * width**2 + 9 * width, block + 1
        return shapes

    def initial_arrays(self) -> ArrayRecord:
        """Return the initial global model."""
        record = ArrayRecord()
        for name, shape in self.shapes.items():
            record[name] = Array(0.02 * torch.randn(shape, generator=_generator(name)))
        return record

    def train(self, arrays: ArrayRecord, round_: int, client: int) -> ArrayRecord:
        """Add a random update to each array."""
        weights = arrays.to_torch_state_dict()
        for name, x in weights.items():
            x += _draw_update(x.shape, name, round_, client)
        return ArrayRecord(weights)


def _generator(*keys: int | str) -> torch.Generator:
    return torch.Generator().manual_seed(stream(0, *keys).key >> 1)


def _draw_update(shape: torch.Size, name: str, round_: int, client: int) -> Tensor:
    own, common = _generator(name, round_, client), _generator(name, round_)
    update = 1e-4 * torch.randn(shape, generator=own)
    if len(shape) == 1:
        return 3.0 * update
    decay = torch.arange(1, _RANK + 1) ** -0.7
    for generator in (own, common):
        left, right = (torch.randn(n, _RANK, generator=generator) for n in shape)
        update.addmm_(left * decay, right.T, alpha=1.5e-4)
    return update


@dataclass(frozen=True)
class Pretrained:
    """A language model from Hugging Face; training is one AdamW step on a sentence."""

    name: str

    def _load(self) -> torch.nn.Module:
        from transformers import AutoModelForCausalLM, logging

        logging.set_verbosity_error()
        logging.disable_progress_bar()
        model: torch.nn.Module = AutoModelForCausalLM.from_pretrained(
            self.name, dtype=torch.float32
        )
        return model

    def initial_arrays(self) -> ArrayRecord:
        """Return the model's parameters; tied parameters appear once."""
        return ArrayRecord({n: p.detach() for n, p in self._load().named_parameters()})

    def train(self, arrays: ArrayRecord, round_: int, client: int) -> ArrayRecord:
        """Take one optimizer step."""
        from transformers import AutoTokenizer

        model, text = self._load(), _SENTENCES[(round_ + 2 * client) % len(_SENTENCES)]
        model.load_state_dict(arrays.to_torch_state_dict(), strict=False)
        tokens = AutoTokenizer.from_pretrained(self.name)(text, return_tensors="pt")
        model(**tokens, labels=tokens["input_ids"]).loss.backward()
        torch.optim.AdamW(model.parameters(), lr=1e-5).step()
        model.zero_grad()
        return ArrayRecord({n: p.detach() for n, p in model.named_parameters()})


def parse_model(text: str) -> Synthetic | Pretrained:
    """Return the model that a number of millions of parameters or a name stands for."""
    try:
        return Synthetic(float(text))
    except ValueError:
        return Pretrained(text)
