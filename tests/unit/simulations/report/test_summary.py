import io
from pathlib import Path

import numpy as np
import pytest
from matplotlib.image import imread
from rich.console import Console

from fl_lowrank.compare.paper.drawing import Curve, Panel, draw_panels
from simulations.errors import SimulationError
from simulations.report.main import main, write_report
from simulations.report.summary import read_summaries
from simulations.storage.results import RunFolder


def _write_run(
    folder: Path, accuracies: list[float | None], bytes_up: int = 100
) -> None:
    results = RunFolder.named(str(folder))
    for number, accuracy in enumerate(accuracies):
        sent = bytes_up if number else 0
        results.append_round(
            {
                "round": number,
                **({} if accuracy is None else {"accuracy": accuracy, "loss": 1.0}),
                "bytes_up": sent,
                "bytes_up_dense": 4000 if number else 0,
                "bytes_down": 10 * sent,
                "bytes_down_dense": 120 * sent,
                "bytes_down_evaluate": 2 * sent,
                "bytes_up_evaluate": 1,
                "encode_seconds": 0.25,
                "decode_seconds": 0.5,
            }
        )


@pytest.mark.parametrize(
    ("runs", "caption"),
    [
        ([[0.1, 0.2, 0.3, 0.4]], "mean of the last 2 evaluations"),
        pytest.param(
            [[0.1, None, None, 0.4]], "the last evaluation.", id="one evaluation"
        ),
        ([[0.1] * 4, [0.1] * 20], "mean of the last 2 to 5 evaluations"),
    ],
)
@pytest.mark.usefixtures("figures")
def test_the_caption_counts_the_averaged_evaluations(runs, caption, tmp_path) -> None:
    for number, accuracies in enumerate(runs):
        _write_run(tmp_path / str(number) / "seed-0", accuracies)
    shown = io.StringIO()
    write_report(tmp_path, Console(file=shown, width=100))
    assert f"Test accuracy: {caption}" in " ".join(shown.getvalue().split())


@pytest.mark.parametrize(
    ("num_rounds", "averaged"),
    [(1, [1]), (2, [2]), (5, [3, 4, 5]), (8, [5, 6, 7, 8]), (12, [8, 9, 10, 11, 12])],
)
def test_no_evaluation_of_the_first_half_is_averaged(num_rounds, averaged, tmp_path):
    _write_run(tmp_path, [number / 100 for number in range(num_rounds + 1)])
    (summary,) = read_summaries(tmp_path)
    assert summary.averaged_rounds == averaged
    assert summary.last_accuracy == pytest.approx(np.mean(averaged) / 100)


def test_summaries_aggregate_the_seeds_of_each_setting(tmp_path: Path) -> None:
    _write_run(tmp_path / "a" / "seed-0", [0.1, 0.4, 0.6, 0.8, 0.8, 0.8, 0.8])
    _write_run(tmp_path / "a" / "seed-1", [0.1, 0.4, 0.8, 0.9, 0.9, 0.9, 0.9])
    _write_run(tmp_path / "b" / "seed-0", [0.2] * 7, bytes_up=400)
    a, b = read_summaries(tmp_path)
    assert (a.name, b.name) == ("a", "b")
    assert a.last_accuracy == pytest.approx((0.8 + 0.9) / 2)
    assert a.last_accuracy_deviation == pytest.approx(0.1 / 2**0.5)
    assert b.last_accuracy_deviation is None
    assert a.first_round_reaching(0.7) == 2
    assert b.first_round_reaching(0.7) is None
    assert (a.bytes_up, a.bytes_down, a.bytes_evaluate) == (600, 6000, 1207)
    assert (a.uplink_ratio, b.uplink_ratio) == (40, 10)
    assert (a.downlink_ratio, b.downlink_ratio) == (10, 10)
    assert a.total_ratio == pytest.approx((24_000 + 72_000) / (600 + 6000 + 1207))
    assert a.megabytes_sent[-1] == pytest.approx((600 + 6000 + 1207) / 1e6)
    assert a.codec_seconds == pytest.approx(7 * 0.75)
    assert np.allclose(b.megabytes_sent_up, np.arange(7) * 4e-4)


def test_summary_is_truncated_to_the_shortest_seed(tmp_path: Path) -> None:
    _write_run(tmp_path / "a" / "seed-0", [0.1, 0.2, 0.3])
    _write_run(tmp_path / "a" / "seed-1", [0.1, 0.4])
    (summary,) = read_summaries(tmp_path)
    assert summary.accuracy == pytest.approx([0.1, 0.3])


def test_summary_uses_only_rounds_that_all_seeds_evaluated(tmp_path: Path) -> None:
    _write_run(tmp_path / "a" / "seed-0", [0.1, None, 0.3, None, 0.5])
    _write_run(tmp_path / "a" / "seed-1", [0.1, None, 0.5, 0.9, 0.7])
    (summary,) = read_summaries(tmp_path)
    assert summary.evaluated_rounds.tolist() == [0, 2, 4]
    assert summary.accuracy == pytest.approx([0.1, 0.4, 0.6])
    assert summary.last_accuracy == pytest.approx(0.6)
    assert summary.first_round_reaching(0.6) == 4
    assert summary.megabytes_sent_up == pytest.approx([0, 2e-4, 4e-4])
    assert summary.bytes_up == 400


def test_curves_of_any_length_are_drawn_without_warnings(tmp_path: Path) -> None:
    panels = []
    for num_points in (1, 12, 13):
        x = np.arange(1.0, num_points + 1)
        curves = {"a": Curve(x, x), "b": Curve(x, 2 * x, deviation=x)}
        panels.append(Panel("epoch", "accuracy", curves))
    draw_panels(tmp_path / "curves.png", panels)
    assert (tmp_path / "curves.png").stat().st_size > 10_000


def test_a_line_being_written_is_not_read(tmp_path: Path) -> None:
    _write_run(tmp_path, [0.1, 0.2])
    with (tmp_path / "rounds.jsonl").open("a") as file:
        file.write('{"round": 2, "accu')
    assert [entry["round"] for entry in RunFolder(tmp_path).read_rounds()] == [0, 1]


def test_old_files_without_dense_downlink_bytes_are_read(tmp_path: Path) -> None:
    _write_run(tmp_path, [0.1, 0.2])
    path = tmp_path / "rounds.jsonl"
    path.write_text(path.read_text().replace("bytes_down_dense", "unknown"))
    (summary,) = read_summaries(tmp_path)
    assert summary.downlink_ratio == summary.total_ratio == 0


def test_report_of_an_empty_folder_raises(tmp_path: Path) -> None:
    with pytest.raises(SimulationError, match="holds no run"):
        write_report(tmp_path, Console(file=io.StringIO()))


def test_report_prints_a_table_and_draws(tmp_path: Path) -> None:
    _write_run(tmp_path / "a" / "seed-0", [0.1, 0.5, 0.95])
    text = io.StringIO()
    write_report(tmp_path, Console(file=text, width=100))
    training, communication = (
        line.replace("│", " ").split()
        for line in text.getvalue().splitlines()
        if line.startswith("a ")
    )
    assert training == ["a", "95.00%", "95.00%", "2", "-", "2.2", "-"]
    megabytes = "0.000200", "0.00200", "0.000403"
    assert communication == ["a", *megabytes, "40.0x", "10.0x", "12.3x", "-"]
    assert (tmp_path / "plot.png").read_bytes()[:4] == b"\x89PNG"


@pytest.mark.parametrize("hours", [0.0, 0.1])
def test_the_overview_picture_is_written(hours: float, tmp_path: Path) -> None:
    _write_run(tmp_path / "a" / "seed-0", [0.1, 0.4, 0.6])
    folder = RunFolder(tmp_path / "a" / "seed-0")
    rounds = [e | {"hours": hours * e["round"]} for e in folder.read_rounds()]
    folder.write_rounds(rounds)
    assert main([str(tmp_path), "--picture", str(tmp_path / "new" / "a.png")]) == 0
    assert imread(tmp_path / "new" / "a.png").std() > 0


@pytest.mark.parametrize(
    "names", [[f"fedbuff-compressed-{i}" for i in range(6)], ["a-b" * 60]]
)
def test_a_legend_stays_inside_a_narrow_picture(names, tmp_path: Path) -> None:
    for name in names:
        _write_run(tmp_path / name / "seed-0", [0.1, 0.4, 0.6])
    assert main([str(tmp_path), "--picture", str(tmp_path / "a.png")]) == 0
    assert (imread(tmp_path / "a.png")[:, [0, -1]] == 1.0).all()  # white at both edges


@pytest.mark.parametrize(
    ("accuracies", "expected"),
    [([0.1, 0.2, 0.5, 0.95], "after 3 rounds."), ([0.1, 0.95], "after 1 round.")],
)
def test_the_conclusion_reports_the_final_model(
    accuracies, expected, tmp_path: Path, capsys
) -> None:
    _write_run(tmp_path / "a" / "seed-0", accuracies)
    assert main([str(tmp_path)]) == 0
    assert f"95.0% {expected}" in capsys.readouterr().out
