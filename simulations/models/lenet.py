"""The CNN of Flower's quickstart and of NIID-Bench, a variant of LeNet-5."""

from torch import nn

from ..errors import SimulationError

_MIN_SIDE = 16


class LeNet:
    """Two 5 x 5 convolutions without padding, and hidden layers of 120 and 84 units."""

    needs_images = True

    def build(self, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        """Build the model, initialized from PyTorch's global generator."""
        channels, height, width = input_shape
        if min(height, width) < _MIN_SIDE:
            raise SimulationError(
                f"model 'lenet' expects images of at least {_MIN_SIDE} x {_MIN_SIDE} "
                f"pixels, found {height} x {width}: choose model 'digits-cnn'."
            )
        height, width = (((side - 4) // 2 - 4) // 2 for side in (height, width))
        # Pooling and ReLU commute, and this order is faster.
        return nn.Sequential(
            *(nn.Conv2d(channels, 6, 5), nn.MaxPool2d(2), nn.ReLU()),
            *(nn.Conv2d(6, 16, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten()),
            *(nn.Linear(16 * height * width, 120), nn.ReLU()),
            *(nn.Linear(120, 84), nn.ReLU()),
            nn.Linear(84, num_classes),
        )
