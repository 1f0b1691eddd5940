"""A transformer language model that predicts the next symbol at every position.

This is the standard decoder (A. Radford et al., "Language Models are Unsupervised
Multitask Learners", 2019, section 2.3): layer normalisation before the attention and
the feed-forward block, a feed-forward width of four times the model's, and no dropout.
It uses PyTorch's default initialization, because the paper's is designed for deep
networks and delays learning with two layers.
"""

from dataclasses import dataclass

from torch import Tensor, nn


class LanguageModel(nn.Module):
    """Embeddings, causal transformer layers, and an untied output layer."""

    def __init__(
        self, num_symbols: int, length: int, width: int, heads: int, layers: int
    ) -> None:
        super().__init__()
        self.symbols = nn.Embedding(num_symbols, width)
        self.places = nn.Embedding(length, width)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width,
                heads,
                4 * width,
                dropout=0.0,
                activation="gelu",
                batch_first=True,
                norm_first=True,
            )
            for _ in range(layers)
        )
        self.norm = nn.LayerNorm(width)
        self.output = nn.Linear(width, num_symbols)

    def forward(self, x: Tensor) -> Tensor:
        """Map symbols (n, length) to logits (n, symbols, length), for cross-entropy."""
        length = x.shape[1]
        y = self.symbols(x) + self.places.weight[:length]
        causal_mask = nn.Transformer.generate_square_subsequent_mask(
            length, device=x.device
        )
        for layer in self.layers:
            y = layer(y, src_mask=causal_mask, is_causal=True)
        logits: Tensor = self.output(self.norm(y))
        return logits.transpose(1, 2)


@dataclass(frozen=True)
class Transformer:
    """A transformer for texts."""

    width: int
    heads: int = 4
    layers: int = 2

    needs_images = False

    def build(self, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        """Build the model, initialized from PyTorch's global generator."""
        return LanguageModel(
            num_classes, input_shape[0], self.width, self.heads, self.layers
        )
