"""Write data files for deployed clients: ``python -m quickstart.demo_data FOLDER 2``.

Each file has the arrays ``images`` (8 x 8 pixels, values 0 to 16) and ``labels``.
"""

import sys
from pathlib import Path

import numpy as np
from sklearn.datasets import load_digits


def main(folder: str, num_clients: str) -> None:
    """Split the digits evenly, and write one file per client."""
    digits, step = load_digits(), int(num_clients)
    Path(folder).mkdir(parents=True, exist_ok=True)
    for client in range(step):
        images, labels = digits.images[client::step], digits.target[client::step]
        np.savez(Path(folder, f"{client}.npz"), images=images, labels=labels)


if __name__ == "__main__":
    main(*sys.argv[1:])
