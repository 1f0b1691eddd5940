"""Plots of decentralised runs: training curves, and the graph with its spectrum."""

from collections.abc import Sequence
from pathlib import Path

import networkx as nx
import numpy as np
import torch
from matplotlib.ticker import MaxNLocator

from fl_lowrank.compare.paper.drawing import (
    Curve,
    Panel,
    draw_panels,
    new_figure,
    save_figure,
)
from fl_lowrank.compare.paper.figure_text import make_literal, wrap_label, write_task
from fl_lowrank.research.mixing.weights import Mixing
from fl_lowrank.research.topology import Topology

from .summary import Summary
from .task_line import describe_rows

#: Larger graphs get a circular layout, because the time of the Kamada-Kawai layout is
#: quadratic in the number of vertices.
_NUM_PLACED = 100
#: Fraction of the evaluation interval over which the error bars are staggered.
_SPREAD = 0.4
_TITLE_WIDTH = 60


def write_curves(path: Path, summaries: Sequence[Summary]) -> None:
    """Plot accuracy and consensus distance by epoch, and accuracy by traffic per edge.

    Error bars show one standard deviation over the clients. They are staggered
    horizontally, so that they do not overlap.
    """
    clients: dict[str, Curve] = {}
    mean: dict[str, Curve] = {}
    distance: dict[str, Curve] = {}
    by_edge: dict[str, Curve] = {}
    for i, summary in enumerate(summaries):
        epochs = summary.column("round")
        accuracy = 100 * summary.column("accuracy")
        offset = ((i + 0.5) / len(summaries) - 0.5) * _SPREAD * epochs[0]
        deviation = 100 * summary.column("accuracy_deviation")
        clients[summary.name] = Curve(epochs + offset, accuracy, deviation=deviation)
        mean[summary.name] = Curve(epochs, 100 * summary.column("accuracy_of_mean"))
        client_distance = summary.column("consensus_distance")
        if client_distance.any():  # a single model has none, and sends nothing
            sent = summary.column("bytes_per_edge") / 1e6
            distance[summary.name] = Curve(
                epochs, np.where(client_distance > 0, client_distance, np.nan)
            )
            by_edge[summary.name] = Curve(np.where(sent > 0, sent, np.nan), accuracy)
    panels = [
        Panel("Epoch", "Client test accuracy (%), mean ± standard deviation", clients),
        Panel("Epoch", "Test accuracy of the averaged model (%)", mean),
    ]
    if distance:
        label = "Relative consensus distance"
        panels.append(Panel("Epoch", label, distance, log="y"))
        label = "Client test accuracy (%), mean"
        panels.append(
            Panel("Traffic per edge, both directions (MB)", label, by_edge, log="x")
        )
    draw_panels(path, panels, task=describe_rows(summaries), with_pdf=True)


def write_graph(path: Path, summary: Summary) -> None:
    """Draw a setting's topology next to the eigenvalues of its mixing matrix."""
    graph = summary.graph
    edges = tuple((int(i), int(j)) for i, j in graph["edges"])
    weights = torch.tensor(graph["weights"], dtype=torch.float64)
    mixing = Mixing(Topology(int(graph["num_agents"]), edges), weights)
    n = mixing.topology.num_nodes
    figure, (drawing, spectrum) = new_figure(1, 2)
    at = _positions(mixing.topology)
    largest = float(weights.abs().max())
    for (i, j), weight in zip(edges, weights.tolist(), strict=True):
        drawing.plot(
            [at[i][0], at[j][0]],
            [at[i][1], at[j][1]],
            color="tab:red" if weight < 0 else "tab:blue",
            linewidth=0.3 + 1.7 * abs(weight) / largest,
            zorder=1,
        )
    x, y = zip(*at, strict=True)
    drawing.scatter(x, y, s=1500 / (n + 5), color="black", zorder=2)
    title = wrap_label(f"{summary.name}: {n} clients, {len(edges)} edges", _TITLE_WIDTH)
    drawing.set(aspect="equal", title=title)
    make_literal(drawing.title)
    drawing.axis("off")
    values = torch.linalg.eigvalsh(mixing.matrix).flip(0).tolist()
    spectrum.plot(range(1, n + 1), values, "o")
    for bound in (mixing.rho, -mixing.rho):
        spectrum.axhline(bound, color="gray", linestyle=":")
    connectivity = mixing.topology.algebraic_connectivity()
    spectrum.xaxis.set_major_locator(MaxNLocator(integer=True))
    spectrum.set(
        xlabel="Index",
        ylabel="Eigenvalue of the mixing matrix",
        ylim=(-1.05, 1.05),
        title=f"rho {mixing.rho:.4f}, algebraic connectivity {connectivity:.4f}",
    )
    spectrum.grid(alpha=0.3)
    write_task(figure, describe_rows([summary]))
    save_figure(figure, path, dpi=120)


def _positions(topology: Topology) -> list[tuple[float, float]]:
    """Lay out the vertices so that distances reflect shortest paths (Kamada-Kawai)."""
    graph = topology.to_networkx()
    at = nx.circular_layout(graph)
    if topology.num_nodes <= _NUM_PLACED:
        at = nx.kamada_kawai_layout(graph, pos=at)
    return [(float(at[i][0]), float(at[i][1])) for i in range(topology.num_nodes)]
