"""Identifies the nodes of a large simulation without a message to each of them.

Flower's simulation runtime scans all pending messages once for each node, so a message
to every node takes quadratic time. The runtime creates the nodes in the order of their
partitions, and all of them run the same ClientApp. A few nodes therefore answer for
all, provided that their replies confirm this order.
"""

from collections.abc import Sequence

from flwr.serverapp import Grid

from fl_lowrank.flower.internals import simulated_node_ids

from .grid_traits import unwrap_grid

#: In simulations of up to this size, every node registers.
MAX_ASKED_NODES = 100
#: Number of nodes that are asked in a larger simulation.
NUM_REPRESENTATIVES = 16


def nodes_by_partition(grid: Grid, more_than: int = MAX_ASKED_NODES) -> list[int]:
    """Return a simulation's node IDs in the expected order of their partitions.

    The list is empty for a deployment, and for up to ``more_than`` nodes.
    """
    grid = unwrap_grid(grid)
    nodes = getattr(grid, "uniform_node_ids", None) or simulated_node_ids(grid)
    return nodes if len(nodes) > more_than else []


def select_representatives(nodes: Sequence[int]) -> list[int]:
    """Return evenly spaced nodes of a list, including the first and the last."""
    if not nodes:
        return []
    last, steps = len(nodes) - 1, NUM_REPRESENTATIVES - 1
    return [nodes[i * last // steps] for i in range(NUM_REPRESENTATIVES)]
