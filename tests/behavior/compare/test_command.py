"""`fl-lowrank compare`, with its runs in this process, since imports take seconds."""

import gc
import json
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from flwr.server import Server
from flwr.serverapp.strategy import Strategy

from fl_lowrank.__main__ import main
from fl_lowrank.compare import AppError, compare_app, runs
from fl_lowrank.compare.command import _parse_options, parse_config
from fl_lowrank.compare.record import PLAIN
from fl_lowrank.compare.running import grid
from fl_lowrank.compare.running.app import read_app
from fl_lowrank.compare.running.job import Job
from fl_lowrank.strategies import Compressed
from tests.support.compared_app import NUM_ROUNDS, Client, build_legacy_strategy
from tests.support.compared_folders import PYPROJECT, write_app
from tests.support.local_jobs import run_here


@pytest.fixture(autouse=True)
def app_in_this_process(tmp_path, tmp_path_factory, monkeypatch):
    def run_job(job, *others):
        return run_here(job, tmp_path_factory.mktemp("run"))

    write_app(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(runs, "run_job", run_job)
    monkeypatch.setattr(gc, "freeze", lambda: None)


def run_command(options: str) -> int:
    return main(["compare", *shlex.split(options)])


def assert_no_difference(comparison) -> None:
    effect = comparison.effects["identity()"]
    assert comparison.is_repeatable
    assert comparison.runs[PLAIN][0].num_rounds == NUM_ROUNDS
    assert effect.metrics == pytest.approx(comparison.effects[PLAIN].metrics, abs=1e-5)
    assert {name.split()[1] for name in effect.metrics} >= {"loss", "accuracy"}
    assert effect.ratio == pytest.approx(1, abs=0.05)
    assert not effect.failed_replies
    assert "train bytes_up" not in effect.metrics
    assert "other clients" not in str(comparison)


@pytest.mark.parametrize(
    "form", ["strategy", "start", "fedbuff", "restarts", "loop", "server", "workflow"]
)
def test_identity_changes_nothing_and_too_strong_a_compressor_loses(form):
    specs = ["identity()", "topk(k=1)"]
    comparison = compare_app(".", run_config={"form": form}, presets=(), uplinks=specs)
    assert_no_difference(comparison)
    assert comparison.num_clients == 12
    strong = comparison.effects["topk(k=1)"]
    assert strong.differences["evaluate loss"].mean > 0.5
    assert strong.ratio_up > 5
    assert comparison.runs[PLAIN][0].has_own_loop == (form in ("restarts", "loop"))
    assert "strategy" not in vars(Server)
    assert "__getattribute__" not in vars(Strategy)


@pytest.mark.parametrize("form", ["strategy", "loop", "server"])
def test_an_app_that_compresses_keeps_its_settings_and_files(form, tmp_path):
    config = {"form": form, "own": str(tmp_path / "state")}
    comparison = compare_app(".", run_config=config, presets=(), uplinks="identity()")
    assert_no_difference(comparison)
    assert 1.5 < comparison.effects["your settings"].ratio_up < 2  # f16()
    assert not (tmp_path / "state").exists()
    assert "Add to" not in str(comparison)
    assert comparison.runs[PLAIN][0].has_own_loop == (form == "loop")


def test_a_wrapper_that_a_script_has_built_is_compared_too(tmp_path):
    path = tmp_path / "checkpoint"
    strategy = Compressed(build_legacy_strategy(), checkpoint=path, resume=path, seed=0)
    comparison = compare_app(
        lambda: strategy,
        lambda context: Client(context).to_client(),
        num_rounds=2,
        presets="default",
    )
    assert list(comparison.effects) == [PLAIN, "default"]
    assert comparison.effects["default"].ratio > 2
    assert not path.exists()


def test_a_tolerance_sets_the_exit_code(capsys):
    options = "--presets default --uplink topk(k=1) --seeds 2 --clients 2 --json"
    assert run_command(f"{options} --tolerance 'server loss=0.1'") == 1
    result = json.loads(capsys.readouterr().out)
    (violation,) = result["violations"]
    assert violation.startswith("topk(k=1): server loss differs by +")
    assert result["curves"][PLAIN][0] != result["curves"][PLAIN][1]


def test_an_app_that_is_not_repeatable_is_reported(monkeypatch):
    # With the size floor, later messages would outweigh the initial model.
    monkeypatch.setattr("compared_app.SHAPE", (320, 320))
    comparison = compare_app(".", run_config={"fault": "entropy"}, presets="default")
    comparison.tolerances["loss"] = 1  # a large loss by chance would end all advice
    for text in ("not repeatable", "noise is unknown", "initial_arrays="):
        assert text in str(comparison)
    assert "join late" in " ".join(str(comparison).split())


@pytest.mark.parametrize("form", ["strategy", "server"])
def test_each_failed_reply_counts_once(form):
    config = {"form": form, "fault": "nan"}
    comparison = compare_app(".", num_clients=2, run_config=config, presets="default")
    assert comparison.effects["default"].failed_replies == NUM_ROUNDS
    assert "Failed reply with default" in str(comparison)
    effects = json.loads(comparison.to_json())["effects"]
    assert effects[PLAIN]["metrics"]["server loss"] is None


def test_an_interruption_keeps_the_finished_runs(monkeypatch, capsys):
    def interrupt(job, *others, run_job=runs.run_job):
        if job.settings and job.settings["preset"] == "compact":
            raise KeyboardInterrupt
        return run_job(job)

    monkeypatch.setattr(runs, "run_job", interrupt)
    assert run_command("") == 130
    assert "Finished runs: plain Flower 1, default 1." in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("data", "expected a Flower app"),
        ("-c rounds=1", "found rounds"),
        ("--uplink topq()", "topq"),
        ("--seeds 0", "seeds"),
        ("--bandwidth fast", "expected a link speed"),
        ("--direction f1=higher", "expected a direction for a metric"),
        ("--direction loss=down", 'expected "higher" or "lower"'),
        ("--share nothing", "expected an existing path"),
        ("--tolerance f1=0.1", "choose from ['server loss'"),
        ("-c \"form='other'\"", "KeyError: 'other'"),
        ("-c \"fault='import'\"", "'a_missing_package'\nInstall the app's"),
        ("--federation-config num-supernodes=1", "waits for more clients"),
        ("--clients 1 -c \"form='workflow'\"", "waits for 2 clients"),
    ],
)
def test_errors_name_their_cause(options, message, capsys, monkeypatch):
    if "supernodes" in options:
        monkeypatch.setattr(grid, "_MAX_WAIT", 1.5)
    assert run_command(options) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("client", [["--client", "-m lab 1"], ["--client=-m lab 1"]])
def test_a_client_may_be_a_module(client):
    rest = ["--client", "-m x"]  # these belong to the script
    options = _parse_options(["-m", "main", "--client", "a.py", *client, "--", *rest])
    assert options["client_commands"] == ["a.py", "-m lab 1"]
    assert (options["app"], options["arguments"]) == ("-m main", rest)


def test_a_strategy_must_be_built_by_a_function():
    with pytest.raises(AppError, match="write lambda"):
        compare_app(build_legacy_strategy(), lambda context: None, num_rounds=1)


def test_a_run_config_is_read_as_flower_does(tmp_path):
    expected = {"a.b": 1, "name": "x y=z", "on": True}
    assert parse_config("a.b=1 name='x y=z'  on=true") == expected
    (tmp_path / "run.toml").write_text("name = 'x y=z'\non = true\n[a]\nb = 1")
    assert parse_config("run.toml") == expected
    assert parse_config("name='x y=z', a.b=1\non=true") == expected
    assert parse_config("name='x y=z'a.b=1 on=true") == expected


def test_the_app_may_follow_the_presets(tmp_path, capsys):
    assert (
        main(
            ["compare", "--no-control", "--json", "--presets", "default", str(tmp_path)]
        )
        == 0
    )
    result = json.loads(capsys.readouterr().out)
    assert (list(result["verdicts"]), result["control"]) == (["default"], None)


def test_the_federation_is_read_where_flower_has_moved_it(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    moved = "[superlink]\ndefault = 'own'\nown.options.num-supernodes = 3"
    (tmp_path / "config.toml").write_text(moved)
    assert read_app(tmp_path, {}).num_clients == 12
    (tmp_path / "pyproject.toml").write_text(PYPROJECT.split("[tool.flwr.fed")[0])
    assert read_app(tmp_path, {}).num_clients == 3


@pytest.mark.parametrize("configs", [["site={id}"], ["site=0", {"site": 1}]])
def test_each_client_gets_its_node_config(configs):
    def client_fn(context):
        assert context.node_config["site"] == context.node_config["partition-id"]
        return Client(context).to_client()

    options = {
        "num_clients": 2,
        "num_rounds": 1,
        "presets": "default",
        "control": False,
    }
    with pytest.raises(AppError, match="--node-config"):
        compare_app(build_legacy_strategy, client_fn, **options)
    result = compare_app(
        build_legacy_strategy, client_fn, node_configs=configs, **options
    )
    assert not result.effects[PLAIN].failed_replies
    assert "CompressedClient(client, initial_arrays=" in str(result)
    assert "ClientApp" not in str(result)


def test_changes_to_the_original_folder_are_named(tmp_path):
    def build_strategy():
        (tmp_path / "results/model.pt").write_text("of a trial")
        return build_legacy_strategy()

    def client_fn(context):
        return Client(context).to_client()

    result = compare_app(build_strategy, client_fn, num_rounds=1, presets="default")
    assert result.changed_files == ["results/model.pt"]
    assert "results/model.pt" in str(result).splitlines()[0]


def test_a_request_that_cannot_be_sent_is_explained():
    def build_strategy():
        strategy = build_legacy_strategy()
        strategy.on_fit_config_fn = lambda _: {"mask": None}
        return strategy

    with pytest.raises(AppError, match=r"(?s)could not be sent.*TypeError"):
        compare_app(
            build_strategy, lambda context: Client(context).to_client(), num_rounds=1
        )


@pytest.mark.parametrize("form", ["strategy", "server", "workflow"])
def test_a_crash_after_the_last_round_keeps_the_runs(form, capsys):
    config = {"form": form, "fault": "save"}
    comparison = compare_app(".", run_config=config, presets=["default"], control=False)
    assert not comparison.list_violations()
    assert comparison.effects["default"].ratio > 2
    assert "crashed after round 3" in str(comparison)
    assert "RuntimeError" in str(comparison)
    assert "The other 2 runs will take about" in capsys.readouterr().err


def test_a_crash_that_only_compression_causes_is_not_excused():
    job = Job(read_app(Path.cwd(), {}), {"preset": "default"}, 0)
    assert not job.excuses("KeyError: 'w'")
    assert replace(job, plain_crash="KeyError: 'b'").excuses("KeyError: 'w'")
