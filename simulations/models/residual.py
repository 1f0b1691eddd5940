"""Residual networks for images of about 32 x 32.

References
----------
K. He, X. Zhang, S. Ren, J. Sun, "Deep Residual Learning for Image Recognition", CVPR
2016, arXiv 1512.03385: section 4.2 (ResNet-20: three widths, shortcuts without
parameters) and table 1 (ResNet-18: four widths, projections).

Unlike in the paper, `Residual` starts with a 3 x 3 convolution of stride 1 instead of a
7 x 7 one of stride 2 and pooling, as is common for small images.
"""

from dataclasses import dataclass
from functools import partial

from torch import Tensor, nn
from torch.nn import functional


class Block(nn.Module):
    """A basic residual block: two 3 x 3 convolutions and a shortcut.

    `stride` applies to the first convolution and to the shortcut. If the shapes differ,
    the shortcut is a 1 x 1 convolution (with `projection`), or subsamples the pixels
    and pads the channels with zeros.
    """

    def __init__(
        self, inputs: int, outputs: int, stride: int, *, projection: bool
    ) -> None:
        super().__init__()
        self.stride = stride
        self.missing = outputs - inputs
        self.conv1 = _convolution(inputs, outputs, 3, stride)
        self.norm1 = nn.BatchNorm2d(outputs)
        self.conv2 = _convolution(outputs, outputs, 3, 1)
        self.norm2 = nn.BatchNorm2d(outputs)
        self.projection: nn.Module | None = None
        if projection and (stride != 1 or self.missing):
            self.projection = nn.Sequential(
                _convolution(inputs, outputs, 1, stride), nn.BatchNorm2d(outputs)
            )

    def forward(self, x: Tensor) -> Tensor:
        """Map (n, inputs, height, width) to (n, outputs, ...)."""
        y = functional.relu(self.norm1(self.conv1(x)))
        y = self.norm2(self.conv2(y))
        return functional.relu(y + self._shortcut(x))

    def _shortcut(self, x: Tensor) -> Tensor:
        if self.projection is not None:
            kept: Tensor = self.projection(x)
            return kept
        if self.stride != 1:
            x = x[:, :, :: self.stride, :: self.stride]
        return functional.pad(x, (0, 0, 0, 0, 0, self.missing)) if self.missing else x


@dataclass(frozen=True)
class Residual:
    """A ResNet in which each stage after the first halves the resolution."""

    widths: tuple[int, ...]
    blocks: int  # per stage
    projections: bool

    needs_images = True

    def build(self, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        """Build the model, initialized from PyTorch's global generator."""
        width = self.widths[0]
        layers: list[nn.Module] = [
            _convolution(input_shape[0], width, 3, 1),
            nn.BatchNorm2d(width),
            nn.ReLU(),
        ]
        for stage, outputs in enumerate(self.widths):
            for block in range(self.blocks):
                stride = 2 if stage and not block else 1
                layers.append(
                    Block(width, outputs, stride, projection=self.projections)
                )
                width = outputs
        layers += [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, num_classes)]
        return nn.Sequential(*layers)


class GroupNormResNet:
    """torchvision's ResNet-18, with two groups of GroupNorm in place of BatchNorm."""

    needs_images = True

    def build(self, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        """Build the model, initialized from PyTorch's global generator."""
        from torchvision.models import resnet18  # which takes seconds

        model = resnet18(num_classes=num_classes, norm_layer=partial(nn.GroupNorm, 2))
        if input_shape[0] != model.conv1.in_channels:
            model.conv1 = _convolution(input_shape[0], model.conv1.out_channels, 7, 2)
        return model


def _convolution(inputs: int, outputs: int, kernel: int, stride: int) -> nn.Conv2d:
    layer = nn.Conv2d(
        inputs, outputs, kernel, stride=stride, padding=kernel // 2, bias=False
    )
    nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
    return layer
