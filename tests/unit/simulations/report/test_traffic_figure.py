"""``traffic.pdf``, the figure for one column of a paper."""

import re
import zlib
from itertools import pairwise

import numpy as np
import pytest
from matplotlib import rc_context
from matplotlib.image import imread

from fl_lowrank.compare.paper.drawing import Curve
from fl_lowrank.compare.paper.traffic_figure import plot_traffic
from simulations.report.figures import write_traffic
from simulations.report.summary import Summary

SPEC = "strategy=a.py:Lookahead, md_weighted_greedy(fraction=0.15, limit=1.0) >> f16()"


def create_row(name, dataset="digits"):
    """Return two seeds of two rounds, each with 1 MB up, 2 MB down and 1 MB to test."""
    sizes = {"bytes_up": 1e6, "bytes_down": 2e6, "bytes_down_evaluate": 1e6}
    runs = tuple(
        tuple(
            {"round": i, "accuracy": start + i / 10, "loss": 3 - i}
            | (sizes if i else {})
            for i in range(3)
        )
        for start in (0.2, 0.4)
    )
    return Summary(name, runs, {"run_config": {"dataset": dataset}})


@pytest.mark.parametrize(
    ("dataset", "ylabel", "values"),
    [("digits", "Test accuracy (%)", [40, 50]), ("dialogues", "Test loss", [2, 1])],
)
def test_one_panel_shows_the_mean_against_all_traffic(
    dataset, ylabel, values, figures, tmp_path
):
    write_traffic(tmp_path / "traffic.png", [create_row("a", dataset)])
    (axes,) = figures["traffic.pdf"].axes
    assert axes.get_title() == figures["traffic.pdf"].get_suptitle() == ""
    assert axes.get_ylabel() == ylabel
    np.testing.assert_allclose(axes.get_lines()[0].get_data(), [[4, 8], values])


@pytest.mark.parametrize(("num_rows", "num_bands"), [(3, 3), (4, 0), (7, 0)])
def test_lines_differ_in_style_and_few_have_bands(
    num_rows, num_bands, figures, tmp_path
):
    rows = [create_row(str(i)) for i in range(num_rows)]
    write_traffic(tmp_path / "traffic.png", rows)
    (axes,) = figures["traffic.pdf"].axes
    assert len(axes.collections) == num_bands
    lines = axes.get_lines()[:num_rows]
    assert len({line.get_marker() for line in lines}) == num_rows
    assert len({str(line._unscaled_dash_pattern) for line in lines}) == num_rows


def test_the_files_fit_a_column_whatever_the_names_and_the_style(tmp_path):
    names = ["_a $^$", SPEC, "W" * 60, "数" * 20]
    with rc_context({"savefig.bbox": "tight", "font.size": 5}):
        write_traffic(tmp_path / "traffic.png", [create_row(name) for name in names])
    content = (tmp_path / "traffic.pdf").read_bytes()
    width = re.search(rb"/MediaBox \[ 0 0 ([\d.]+)", content)[1]
    assert float(width) == pytest.approx(3.4 * 72)
    page = zlib.decompress(re.search(rb"stream\n(.*?)endstream", content, re.DOTALL)[1])
    assert min(map(float, re.findall(rb"([\d.]+) Tf", page))) == 7
    picture = imread(tmp_path / "traffic.png")
    assert picture.shape[1] == 1020
    assert (picture[:, [0, -1]] == 1).all()  # nothing is cut off
    assert (picture[[0, -1]] == 1).all()


def test_a_long_legend_does_not_shrink_the_panel():
    heights = []
    for names in ["a"], [f"{SPEC} {i}" for i in range(20)]:
        figure = plot_traffic(dict.fromkeys(names, Curve([1, 9], [1, 2])), "y", {})
        figure.draw_without_rendering()
        heights.append(figure.axes[0].bbox.height)
    assert heights[1] == pytest.approx(heights[0], rel=0.02)


@pytest.mark.parametrize("low", [0.00021, 2.1, 210])
@pytest.mark.parametrize("factor", [1.5, 6, 60, 500, 1e5])
def test_the_ticks_do_not_touch(low, factor):
    figure = plot_traffic({"a": Curve([low, low * factor], [1, 2])}, "y", {})
    figure.draw_without_rendering()
    start, end = figure.axes[0].get_xlim()
    ticks = figure.axes[0].get_xticklabels()
    boxes = [
        x.get_window_extent() for x in ticks if start <= x.get_position()[0] <= end
    ]
    assert len(boxes) >= 2
    assert all(left.x1 < right.x0 for left, right in pairwise(boxes))
