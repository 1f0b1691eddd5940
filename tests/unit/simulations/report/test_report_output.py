"""What a reader sees: figures, tables in 80 columns, and progress lines."""

import io
from dataclasses import replace
from pathlib import Path

import pytest
from matplotlib.figure import Figure
from rich.console import Console

import simulations
from fl_lowrank.__main__ import main as run_program
from fl_lowrank.compare.paper import figure_text
from fl_lowrank.compare.paper.drawing import Curve, Panel, draw_panels
from simulations.common.console import create_console
from simulations.config import Settings
from simulations.errors import SimulationError
from simulations.report.figures import write_figure
from simulations.report.main import write_report
from simulations.report.overhead import estimate_network_ratio
from simulations.report.summary import Summary, read_summaries
from simulations.report.tables import ResultTable
from simulations.report.task_line import describe_rows, describe_task
from simulations.runner.in_process import train_over_loopback
from simulations.runner.progress import Display
from simulations.storage.results import RunFolder

SPEC = "md_weighted_greedy(fraction=0.15, limit=1.0, steps=2) >> natural()"
NAME = "_file.py:two: [/b] $^$"


@pytest.fixture(scope="module")
def stored() -> Summary:
    """Read plain Flower's run of the default task."""
    folder = Path(simulations.__file__).parent / "experiments" / "uncompressed"
    return read_summaries(folder)[0]


@pytest.fixture
def saved(monkeypatch) -> list[Figure]:
    """Collect the figures, without the time that rendering takes."""
    figures = []
    monkeypatch.setattr(Figure, "savefig", lambda x, *_, **__: figures.append(x))
    return figures


def test_the_plot_shows_its_task_and_only_measured_values(stored, saved, tmp_path):
    write_figure(tmp_path / "plot.png", [stored])
    drawn = [list(x.get_ydata()) for x in saved[0].axes[0].get_lines()]
    percents = [100 * x["accuracy"] for x in stored.runs[0]]
    assert list(filter(None, drawn)) == [percents]
    assert saved[0].axes[0].get_ylabel() == "Test accuracy (%)"
    assert saved[0].get_suptitle() == (
        "digits, digits-cnn, 20 clients, dirichlet partition (alpha 0.5, size skew "
        "0.8), seed 0"
    )


def test_the_task_line_has_the_values_of_all_rows(stored):
    other = replace(stored, num_clients=1, seeds=(10, 8, 9))
    line = describe_rows([stored, other, Summary("without a config", stored.runs)])
    assert ", 20 clients / 1 client, " in line
    assert line.endswith("seed 0 / seeds 8 to 10")


def test_the_task_line_omits_folders_and_unused_settings():
    sources = {"dataset": "/data/x.npz", "model": r"C:\code\net.py:Net"}
    line = describe_task(sources | {"partition": "natural", "alpha": 1}, 3, (5, 1, 2))
    assert line == "x.npz, net.py:Net, 3 clients, natural partition, seeds 1, 2, 5"


def draw_labels(path: Path, text: str) -> None:
    panel = Panel(text, text, {text: Curve([1], [1])}, title=text)
    draw_panels(path, [panel], task=text)


def test_a_pdf_with_users_text_embeds_truetype_fonts(tmp_path):
    draw_labels(tmp_path / "a.pdf", f"{NAME} 数")
    content = (tmp_path / "a.pdf").read_bytes()
    assert b"/FontFile2" in content
    assert b"/Type3" not in content


def test_a_long_legend_and_task_do_not_shrink_the_panels(saved, tmp_path):
    heights = []
    for count in 1, 8:
        curves = {f"{SPEC}, {i}": Curve([1], [1]) for i in range(count)}
        panels = [Panel("x", "y", curves)] * 2
        draw_panels(tmp_path / "a.png", panels, size=(4.2, 2.7), task=SPEC * count)
        saved[-1].draw_without_rendering()
        heights.append(saved[-1].axes[0].get_window_extent().height)
    assert heights[1] == pytest.approx(heights[0], rel=0.1)


def test_the_legend_shows_any_name(saved, tmp_path):
    draw_labels(tmp_path / "a.png", f"{NAME} ü数")
    (text,) = saved[0].legends[0].get_texts()
    assert text.get_text() == rf"{NAME} ü\u6570"


def test_a_missing_glyph_gives_one_warning_with_the_remedy(saved, tmp_path, caplog):
    figure_text._warn_of_missing_glyph.cache_clear()
    draw_labels(tmp_path / "a.png", "ü")
    assert "matplotlibrc" not in caplog.text
    draw_labels(tmp_path / "a.png", "数据")
    (warning,) = (x for x in caplog.messages if "matplotlibrc" in x)
    assert "font.family" in warning


def test_a_locked_figure_does_not_end_the_report(stored, tmp_path, monkeypatch, capsys):
    def save(figure, path, **options):
        if path.suffix == ".pdf":
            raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Figure, "savefig", save)
    RunFolder(tmp_path).write_rounds(stored.runs[0])
    write_report(tmp_path, create_console(80))
    assert "Final test" in capsys.readouterr().out.partition("plot.pdf is in use")[2]


def test_the_network_ratio_is_relative_to_plain_flower(stored):
    assert estimate_network_ratio(stored) == pytest.approx(1, abs=0.01)
    sizes = {"bytes_up_socket": 4000, "bytes_down_socket": 6000}
    run = replace(stored, runs=((stored.runs[0][1] | sizes,),))
    plain = sum(stored.runs[0][1][key] for key in sizes)
    assert estimate_network_ratio(run) == pytest.approx(plain / 10_000, rel=0.01)
    assert estimate_network_ratio(replace(stored, config={})) == 0


@pytest.mark.parametrize("fraction", [0.0, 1.0])
def test_a_tiny_uncompressed_model_has_the_network_ratio_one(fraction, tmp_path):
    task = {"model": "logistic", "train_samples": 60, "num_rounds": 2, "uplink": "none"}
    settings = Settings(**task, fraction_evaluate=fraction, out=str(tmp_path))
    train_over_loopback(3, settings)
    (summary,) = read_summaries(tmp_path)
    assert f"{estimate_network_ratio(summary):.1f}" == "1.0"


def test_a_wide_label_stands_above_its_numbers(capsys):
    table = ResultTable(["Accuracy"] * 5)
    for number, label in enumerate(["two\nlines", SPEC, NAME]):
        table.add_row(label, *[str(number)] * 5)
    create_console(80).print(table)
    lines = capsys.readouterr().out.splitlines()[2:]
    rows = [[cell.strip() for cell in line.split("│")[:2]] for line in lines]
    assert rows == [["two", "0"], ["lines", ""], [SPEC], ["", "1"], [NAME, "2"]]


def test_the_console_prints_text_as_it_is(capsys):
    create_console(80).print(NAME)
    assert capsys.readouterr().out == f"{NAME}\n"


def show_rounds(name: str, count: int, *, is_terminal: bool) -> str:
    file = io.StringIO()
    with Display(Console(file=file, width=80, force_terminal=is_terminal)) as display:
        show = display.track(name, 3)
        for i in range(1, count + 1):
            scores = {} if i == 2 else {"accuracy": i / 10, "loss": 1.0}
            show({"round": i, "bytes_up": 10**6, **scores})
    return file.getvalue()


def test_progress_names_the_round_of_an_earlier_accuracy():
    assert show_rounds(NAME, 3, is_terminal=False).strip().splitlines() == [
        f"{NAME}: round 1/3  uplink 1.00 MB  accuracy 10.0%  loss 1.000",
        f"{NAME}: round 2/3  uplink 2.00 MB  (round 1: accuracy 10.0%  loss 1.000)",
        f"{NAME}: round 3/3  uplink 3.00 MB  accuracy 30.0%  loss 1.000",
    ]


@pytest.mark.parametrize("name", [NAME, SPEC])
def test_a_progress_bar_cuts_nothing_off_in_80_columns(name, monkeypatch):
    monkeypatch.delenv("JPY_PARENT_PID", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    shown = show_rounds(name, 2, is_terminal=True)
    for part in name, "round 2/3", "(round 1: accuracy 10.0%  loss 1.000)":
        assert part in shown


def test_the_overview_refuses_decentralised_runs(stored, tmp_path):
    RunFolder(tmp_path).write_rounds(stored.runs[0])
    RunFolder(tmp_path).write("partition.json", {"edges": []})
    with pytest.raises(SimulationError, match="--picture needs runs with a server"):
        write_report(tmp_path, create_console(80), picture=tmp_path / "a.png")


def test_report_suggests_its_whole_command(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "report").mkdir()  # as after compare --out report
    with pytest.raises(SystemExit, match="2"):
        run_program(["report", "runs/mine"])
    assert "did you mean fl-lowrank simulate report?" in capsys.readouterr().err
