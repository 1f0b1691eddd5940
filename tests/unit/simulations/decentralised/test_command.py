"""The command for decentralized training: arguments, files, tables and figures."""

import json
import multiprocessing
import os
import signal
import time
from pathlib import Path

import pytest

from fl_lowrank.research import topology
from simulations.decentralised import main as command
from simulations.decentralised.arguments import read_arguments
from simulations.decentralised.experiments import EXPERIMENTS
from simulations.decentralised.graphs import GRAPHS, read_graph
from simulations.decentralised.main import main
from simulations.decentralised.settings import DecentralisedSettings
from simulations.errors import SimulationError
from tests.support.platforms import posix_only

_SMALL = ("--model", "logistic", "--epochs", "1", "--train-samples", "200")


def test_help_describes_every_setting(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        read_arguments(["--help"])
    shown = " ".join(capsys.readouterr().out.split())
    assert "--batch-size INT Batch size of each client. (default: 16)" in shown
    assert (
        "--weights STR Rule that sets the mixing weights of the edges. One of "
        "max_degree" in shown
    )
    assert "A shorter list is repeated, and an empty one means 1" in shown
    settings = shown[shown.index("--dataset STR D") :]
    assert (
        settings.count("(default: ") == len(vars(DecentralisedSettings())) - 1
    )  # all but --out
    assert ". (default: " in settings
    assert "STR (default" not in settings


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--resume"], "--resume needs the --name"),
        (["nothing"], "unknown experiment 'nothing'"),
        (["digits", "--only", "x"], "unknown setting 'x'"),
        (["digits", "--topology", "torus:3x3"], "between single ('complete:1') and"),
        (["digits", "--gossip-edges", "3"], "difference between single (4) and"),
        (["fashion", "--only", "cycle,torus", "--batch-size", "3"], "with --only"),
        (["--topology", "line:4"], "unknown topology 'line', choose one of cycle"),
        (
            ["--topology", "cycle:x"],
            "'cycle:x': invalid format or arguments; examples: cycle:4",
        ),
        (["--topology", "torus:3"], "'torus:3': invalid format or arguments"),
        (["--topology", "cycle:4.5"], "'cycle:4.5': invalid format or arguments"),
        (["--topology", "random:9,3,0"], "3 edges is not connected"),
        (["--weights", "heavy"], "unknown weights 'heavy'"),
        (["--model", "vgg"], "unknown model 'vgg'"),
        (["--compressor", "topk("], "--compressor: spec: cannot parse"),
        (
            ["--method", "ring"],
            "unknown method 'ring', choose one of consensus, gossip",
        ),
        (["--method", "gossip", "--compressor", "sign()"], "--compressor requires"),
        (["--method", "gossip", "--mix-periods", "2"], "--mix-periods requires"),
        (
            ["--gossip-edges", "2"],
            "--gossip-edges requires --method gossip, found 2 with",
        ),
        (["--train-periods", "1,0"], "--train-periods must be at most 4 numbers"),
        (["--mix-periods", "1,1,1,1,1"], "--mix-periods must be at most 4 numbers"),
        (["--mix-periods", "a"], "--mix-periods must be comma-separated numbers"),
        (["--milestones", "0.5,2"], "--milestones must be between 0 and 1"),
        (["--gamma", "0.3"], "0.3 with --compressor 'none'"),
        (
            ["--gamma", "5", "--compressor", "sign()"],
            "requires a --compressor, found 5",
        ),
        (["--topology", "chordal-cycle:9"], "expected a prime number of vertices"),
        (["--topology", "random-regular:5,3,0"], "cannot generate such a graph"),
        (["--mix-every", "0"], "--mix-every must be at least 1, found 0"),
        (["--lr", "nan"], "--lr must be at least 0, found nan"),
        (["--num-jobs", "0"], "--num-jobs must be at least 1"),
    ],
)
def test_invalid_arguments_are_rejected_before_training(
    arguments: list[str], reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 1
    assert reason in capsys.readouterr().err


def stop_the_command(settings: DecentralisedSettings) -> None:
    if Path(settings.out).parent.name == "single":
        os.kill(multiprocessing.parent_process().pid, signal.SIGTERM)
    time.sleep(600)


@posix_only("SIGTERM cannot be handled on Windows")
def test_sigterm_ends_the_running_jobs_and_starts_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "run_named", stop_the_command)
    before = multiprocessing.active_children()
    with pytest.raises(SystemExit, match=str(128 + signal.SIGTERM)):
        main(["digits", "--num-jobs", "2", "--out", str(tmp_path), "--name", "x"])
    assert len(list(tmp_path.glob("x/*/seed-0"))) <= 2 < len(EXPERIMENTS["digits"])
    assert set(multiprocessing.active_children()) <= set(before)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (("--compressor", "eden(bits=2)"), "expected a contractive or an unbiased"),
        (("--batch-size", "500"), "a client has only 50 samples"),
        (("--device", "abacus"), "--device 'abacus'"),
    ],
)
def test_errors_found_after_the_start_are_reported(
    changes: tuple[str, str],
    reason: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main([*_SMALL, *changes, "--out", str(tmp_path)]) == 1
    assert reason in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cycle:4", topology.cycle(4)),
        ("cycle:50,7,15", topology.cycle(50, [7, 15])),
        ("torus:6x6", topology.torus(6, 6)),
        ("complete:1", topology.complete(1)),
        ("star:9", topology.star(9)),
        ("exponential:16", topology.exponential(16)),
        ("margulis:5", topology.margulis(5)),
        ("chordal-cycle:23", topology.chordal_cycle(23)),
        ("random-regular:25,4,1", topology.random_regular(25, 4, 1)),
        ("random:12,26,22", topology.random_edges(12, 26, 22)),
        ("small-world:30,4,0.2,0", topology.small_world(30, 4, 0.2, 0)),
        ("edges:0-1,1-2,2-0", topology.cycle(3)),
    ],
)
def test_topology_strings_are_parsed(text: str, expected: topology.Topology) -> None:
    assert read_graph(text) == expected


def test_parsing_test_covers_every_graph_type() -> None:
    tried = {text.partition(":")[0] for text in _texts()}
    assert tried == {*GRAPHS, "edges"}


def _texts() -> list[str]:
    (mark,) = test_topology_strings_are_parsed.pytestmark  # type: ignore[attr-defined]
    return [text for text, _ in mark.args[1]]


def test_experiments_expand_to_their_settings(tmp_path: Path) -> None:
    for name, settings in EXPERIMENTS.items():
        found = read_arguments([name, "--out", str(tmp_path), "--name", "x"])
        assert list(found.runs) == list(settings)
    fashion = read_arguments(["fashion", "--only", "cycle,torus", "--seed", "3"]).runs
    cycle, torus = fashion["cycle"], fashion["torus"]
    assert (cycle.topology, cycle.batch_size) == ("cycle:4", 25)
    assert (torus.topology, torus.batch_size) == ("torus:6x6", 6)
    assert cycle.seed == torus.seed == 3
    assert cycle.out.endswith("cycle/seed-3")


def test_run_config_and_errors_use_the_flag_names() -> None:
    written = DecentralisedSettings().to_run_config()
    assert json.loads(json.dumps(written))["mix-every"] == 1
    with pytest.raises(SimulationError, match="--epochs must be at least 1"):
        DecentralisedSettings(epochs=0)


RING, TORUS = topology.cycle(4), topology.torus(3, 4)


@pytest.mark.parametrize(
    ("text", "graph"),
    [
        *(
            (t, RING)
            for t in ("Cycle:4", "cycle(4)", "cycle 4", "cycle = 4.0", "ring:4")
        ),
        *(
            (t, topology.torus(3, 4))
            for t in ("torus:3\u00d74", "torus:3X4", "torus:3 x 4")
        ),
        *(
            (f"edges:{text}", RING)
            for text in (
                "0-1,1-2,2-3,3-0",
                "0\u20131, 1 \u2013 2; 2\u20133 3\u20130;",
                "0 1,1 2,2 3,3 0",
                "(0,1),(1,2),(2,3),(3,0)",
                "0,1\n1,2\n2,3\n3,0\n",
            )
        ),
        ("small_world:30,4,20%", topology.small_world(30, 4, 0.2, 0)),
        ("random-regular:10,4", topology.random_regular(10, 4, 0)),
    ],
)
def test_topologies_accept_common_spellings(
    text: str, graph: topology.Topology
) -> None:
    assert read_graph(text) == graph


@pytest.mark.parametrize(
    "lines",
    [
        "0 1\n1 2\n2 3 # last\n\n3 0",
        "0,1\n1,2\n2,3\n3,0",
        "source,target,weight\n0,1,0.5\n1,2,1\n2,3,-1.5e-1\n3,0,2",
        'node1;node2\n"0";"1"\n"1";"2"\n"2";"3"\n"3";"0"',
        ",source,target\n0,0,1\n1,1,2\n2,2,3\n3,3,0",
        '"","from","to"\n"1",0,1\n"2",1,2\n"3",2,3\n"4",3,0',
        "from;to;weight\n0;1;0,5\n1;2;0,5\n2;3;0,5\n3;0;1,0",
        "0 1 {}\n1 2 {}\n2 3 {}\n3 0 {}",
        "0 1 {'weight': 0.5}\n1 2 {'weight': 1, 'colour': 'a, b'}\n2 3 {}\n3 0 {}",
        "[(0, 1, {'weight': 1}), (1, 2, {}), (2, 3, {}), (3, 0, {})]",
        "[[0, 1], [1, 2], [2, 3], [3, 0]]",
        "0.0e+00 1.0e+00\n1.0e+00 2.0e+00\n2.0e+00 3.0e+00\n3.0e+00 0.0e+00",
        "0 -> 1\n1 -> 2\n2 -> 3\n3 -> 0",
    ],
)
def test_edge_files_are_read_in_common_formats(lines: str, tmp_path: Path) -> None:
    path = tmp_path / "my edges.csv"
    path.write_text(f"\ufeff# ring\n{lines}\n", "utf-8")
    assert read_graph(f"edges:{path}") == read_graph(str(path)) == RING
    path.write_text(lines, "utf-16")
    assert read_graph(str(path)) == RING


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ("", "the graph has no edges; for a single model use complete:1"),
        ("source,target\n", "the graph has no edges"),
        ("a b\nb c", "row 2: expected the numbers of two vertices, found 'b c'"),
        ("0 1\n\n1", "row 3: expected the numbers of two vertices, found '1'"),
        ("0 1 3\n1 2\n2 3", "row 2: expected 3 numbers as in the rows before"),
        ("0,1\n#N/A,2\n2,0", "row 2: expected the numbers of two .* '#N/A,2'"),
        ("0,1\n#DIV/0!,2", "row 2: expected the numbers of two"),
        ("#REF!;#REF!\n0;1", "row 1: expected the numbers of two"),
        ("0,1 #names\n#NV,2", "row 2: expected the numbers of two"),
        ("0 1\n1 x" + 10_000 * "y", r"row 2: .{,200}; examples"),
    ],
)
def test_invalid_edge_files_are_rejected(
    lines: str, reason: str, tmp_path: Path
) -> None:
    path = tmp_path / "edges.txt"
    path.write_text(lines)
    with pytest.raises(SimulationError, match=reason):
        read_graph(f"edges:{path}")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("edges:", "the graph has no edges"),
        ("edges:1-2,2-3", "numbered from 0"),
        ("edges:0-1-2", "expected pairs such as 0-1, or a file"),
        ("edges:none.txt", "expected pairs such as 0-1, or a file"),
        ("small-world:30.7,4,0.2", "invalid format or arguments"),
        ("cycle:1,000", "invalid format or arguments"),
    ],
)
def test_invalid_topologies_are_rejected(text: str, reason: str) -> None:
    with pytest.raises(SimulationError, match=reason):
        read_graph(text)


@pytest.mark.parametrize(
    ("typed", "name", "value"),
    [
        (["--method", "Gossip"], "method", "gossip"),
        (["--compressor", "None"], "compressor", "none"),
        (["--device", "GPU"], "device", "cuda"),
        (["--weights", "best-constant"], "weights", "best_constant"),
        (["--lr", "5%"], "lr", 0.05),
        (["digits", "--only", "Gossip_2 "], "method", "gossip"),
    ],
)
def test_settings_accept_common_spellings(
    typed: list[str], name: str, value: object
) -> None:
    (only,) = read_arguments(typed).runs.values()
    assert getattr(only, name) == value


def test_number_lists_accept_common_separators() -> None:
    for text in ("1,1,2,2", "1;1;2;2", "1 1 2 2", "1, 1, 2, 2,"):
        assert DecentralisedSettings(mix_periods=text).periods_to_mix(4) == [1, 1, 2, 2]
    assert DecentralisedSettings(milestones="60%; 0.85").milestone_shares() == [
        0.6,
        0.85,
    ]
    with pytest.raises(SimulationError, match="a comma between digits"):
        DecentralisedSettings(milestones="0,6;0,85")
