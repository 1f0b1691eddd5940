"""Statistics of a partition: sizes and labels of the clients."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from .partition import Indices


def partition_statistics(
    parts: tuple[Indices, ...], labels: NDArray[np.int64], num_classes: int
) -> dict[str, Any]:
    """Describe a partition: its sizes, label entropies in bits, and label counts."""
    counts = np.stack(
        [np.bincount(labels[p].ravel(), minlength=num_classes) for p in parts]
    )
    sizes = np.array([len(part) for part in parts])
    return {
        "num_clients": len(parts),
        "num_samples": int(sizes.sum()),
        "size_min": int(sizes.min()),
        "size_median": float(np.median(sizes)),
        "size_max": int(sizes.max()),
        "label_entropy_bits_mean": float(np.mean([_entropy(row) for row in counts])),
        "label_entropy_bits_all": _entropy(counts.sum(axis=0)),
        "label_counts": counts.tolist(),
    }


def _entropy(counts: NDArray[np.int64]) -> float:
    shares = counts[counts > 0] / counts.sum()
    return float(-(shares * np.log2(shares)).sum())
