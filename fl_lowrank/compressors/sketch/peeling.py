"""A count sketch of a sparse vector, and its exact recovery by peeling.

The entry at position i is added, with a sign, to one cell in each of three disjoint
sub-tables: ``cells[h_j(i)] += g_j(i) x_i``. Cells and signs come from a counter-based
hash of the seed and the position. A cell that holds a single entry reveals its value.
Subtracting that entry from its other cells creates new single-entry cells, and this
repeats until no entry is left. With integer cells the recovery is exact, also for a sum
of sketches.

References
----------
H. Li, Y. Xu et al., "Accelerating Distributed Deep Learning using Lossless Homomorphic
Compression", 2024, arXiv 2402.07529. M. Molloy, "Cores in random hypergraphs and
Boolean formulas", Random Structures and Algorithms 2005: with three cells for each
entry, the probability that all entries can be peeled tends to 1 with more than 1.222
cells for each, and to 0 with fewer.

Differences: entries are hashed individually rather than in rows of 1024, so a tensor is
one large peeling problem instead of many small ones. The sub-tables are disjoint, so an
entry never collides with itself. Counts cannot overflow, since they are derived from
the positions.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from ...rng import stream

SUB_TABLES = 3
#: Random positions need about 20 rounds, or a few hundred near the threshold. An
#: adversarial chain, which reveals one entry per round, is cut off at this limit.
MAX_ROUNDS = 1000


@dataclass(frozen=True)
class Edges:
    """The cell indices, (3, u) int32, and signs, (3, u) int8, of u entries."""

    cells: Tensor
    signs: Tensor

    def rows(self, which: Tensor) -> Edges:
        """Return the cells and signs of the selected entries."""
        return Edges(self.cells[:, which], self.signs[:, which])


@dataclass(frozen=True)
class Peeling:
    """The result of peeling.

    Attributes
    ----------
    values : Tensor
        (u,) int64; 0 for entries in ``left``.
    left : Tensor
        Sorted indices of the entries that could not be peeled.
    rest : Tensor
        The cells after subtracting the peeled entries.
    load : Tensor
        Number of entries that are left in each cell.
    rounds : int
        Number of peeling rounds. Each round removes the entries that are alone in a
        cell at its start.
    """

    values: Tensor
    left: Tensor
    rest: Tensor
    load: Tensor
    rounds: int


def enough_cells(union: int) -> int:
    """Return the cells needed for u entries: ``1.3 u + 64``, as a multiple of three.

    The constant 64 helps for small u, where two entries often share all their cells:
    peeling fails for about 2% of seeds at u near 100, and for fewer at larger u.
    """
    return SUB_TABLES * -(-(13 * union + 640) // (10 * SUB_TABLES))


def hash_positions(positions: Tensor, num_cells: int, seed: int) -> Edges:
    """Return the cells and signs of the entries at ``positions`` (int64 below 2^32)."""
    size = num_cells // SUB_TABLES
    shape = SUB_TABLES, positions.numel()
    cells = torch.empty(shape, dtype=torch.int32, device=positions.device)
    signs = torch.empty(shape, dtype=torch.int8, device=positions.device)
    for table in range(SUB_TABLES):
        bits = stream(seed, "sketch", table).bits32_at(positions)
        signs[table] = 1 - 2 * (bits & 1)
        high = ((bits >> 1) & 0x7FFFFFFF).to(torch.int64)
        cells[table] = high.mul_(size).bitwise_right_shift_(31).add_(table * size)
    return Edges(cells, signs)


def build_cells(edges: Edges, values: Tensor, num_cells: int) -> Tensor:
    """Build the cells of a sketch by adding each signed value to its three cells."""
    cells = torch.zeros(num_cells, dtype=torch.int64, device=values.device)
    _add(cells, edges, values)
    return cells


def _add(cells: Tensor, edges: Edges, values: Tensor) -> None:
    for places, signs in zip(edges.cells, edges.signs, strict=True):
        cells.index_add_(0, places, signs * values)


def _update_cell_counts(
    load: Tensor, index_sums: Tensor, edges: Edges, rows: Tensor, times: int
) -> None:
    """Add each entry ``times`` times (1 or -1) to its cells' counts and index sums."""
    each = torch.full_like(rows, times, dtype=load.dtype)
    for places in edges.cells:
        load.index_add_(0, places, each)
        index_sums.index_add_(0, places, rows, alpha=times)


def peel(edges: Edges, cells: Tensor) -> Peeling:
    """Recover as many entries as possible by peeling.

    Time and memory are linear in the number of entries and cells. Each round is a few
    vectorized operations on the device of the cells.
    """
    count, size = edges.cells.shape[1], cells.numel() // SUB_TABLES
    rest, index_sums = cells.clone(), torch.zeros_like(cells)
    load = torch.zeros_like(cells, dtype=torch.int32)  # number of entries in each cell
    rows = torch.arange(count, device=cells.device)
    _update_cell_counts(load, index_sums, edges, rows, 1)
    values = torch.zeros_like(rows)
    # For each entry, the index of the single-entry cell that revealed it, or -1.
    revealed_by = torch.full_like(rows, -1, dtype=torch.int32)
    singletons = (load == 1).nonzero().reshape(-1)
    rounds = 0
    while singletons.numel() and rounds < MAX_ROUNDS:
        rounds += 1
        rows = index_sums[singletons]
        number = torch.arange(rows.numel(), dtype=revealed_by.dtype, device=rows.device)
        # Deduplicate entries that are alone in several cells.
        revealed_by[rows] = number
        once = revealed_by[rows] == number
        rows, singletons = rows[once], singletons[once]
        removed = edges.rows(rows)
        found = edges.signs[singletons // size, rows] * rest[singletons]
        values[rows] = found
        _add(rest, removed, -found)
        _update_cell_counts(load, index_sums, removed, rows, -1)
        singletons = removed.cells[load[removed.cells] == 1]
    return Peeling(values, (revealed_by < 0).nonzero().reshape(-1), rest, load, rounds)


def estimate_by_median(edges: Edges, rest: Tensor) -> Tensor:
    """Estimate entries as the median of their three signed cells.

    Each signed cell is an unbiased estimate, over the random signs of the other
    entries.
    """
    # On CUDA, `median` raises if the app demands deterministic algorithms.
    return (edges.signs * rest[edges.cells]).sort(0).values[1]
