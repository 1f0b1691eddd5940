"""A result folder loses and mixes no results, has one writer per run, and resumes."""

import errno
import os
import shutil
import socket
from contextlib import nullcontext
from pathlib import Path

import pytest

from fl_lowrank.compressors.registry import CLASSES
from simulations.main import main as run_subcommand
from simulations.report.summary import read_summaries
from simulations.report.unlike_runs import describe_unlike_runs
from simulations.runner import main
from simulations.runner.planning import Action, plan_runs
from simulations.runner.resuming import RequestedRun, read_existing_runs
from simulations.storage.locks import claim_runs, lock_writing
from simulations.storage.results import (
    RunFolder,
    get_last_round,
    read_configs,
)
from tests.support.locks import break_locks
from tests.support.reports import read_labels
from tests.support.result_folders import (
    MODEL,
    OWN_ROWS,
    ROOT,
    TASK,
    Commands,
    crash,
    edit,
    read_files,
    read_notes,
)

ROWS = "--uplink sign() --uplink f16()"
IN_USE = "another command is using"
GRAPH = "decentralised digits --name a --resume --model logistic --max-steps 1"
COMPRESSOR = """
from fl_lowrank import TopK

class Few(TopK):
    name = "few"
"""
STRATEGY = """
import os
from flwr.serverapp.strategy import FedAvg

def build(**arguments):
    with open("locks.txt", "a") as file:
        print(os.path.exists("runs/a/.lock-planning"), file=file)
    return FedAvg(**arguments)
"""


@pytest.fixture
def commands(tmp_path, monkeypatch):
    return Commands(tmp_path / "project", monkeypatch)


def count_rounds(root=ROOT):
    return {row.name: row.num_rounds for row in read_summaries(root)}


def list_labels(root=ROOT):
    return [row.name for row in read_summaries(root)]


def crash_in_round(number):
    return lambda _, current: current == number and crash()


def test_a_finished_run_moves_only_when_its_repetition_starts(commands):
    commands.start(ROWS)
    commands.before_run = crash
    assert str(ROOT / "replaced/1/sign/seed-0") in commands.resume("--num-rounds 3", 1)
    assert count_rounds() == {"f16()": 2}
    commands.before_run = lambda _: None
    commands.resume()
    assert count_rounds() == {"sign()": 3, "f16()": 3}
    archives = [count_rounds(path) for path in sorted(ROOT.glob("replaced/*"))]
    assert archives == [{"sign()": 2}, {"f16()": 2}]


def test_a_model_outlives_a_failed_extension_and_its_checkpoint(commands):
    commands.start()
    commands.before_round = crash
    commands.resume("--num-rounds 3", 1)
    assert not (ROOT / "replaced").exists()
    (ROOT / "run.ckpt").unlink()
    commands.resume(exit_code=1)
    assert (ROOT / "replaced/1/model.pt").exists()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *((name, "mine") for name in ("model.pt", "plot.pdf", "sign/seed-0/log.txt")),
        ("traffic.pdf", "mine"),
        *(("config.json", text) for text in ("mine", "[]", '{"layers": 2}')),
        ("request.json", "{}"),
    ],
)
def test_files_of_another_program_are_refused(name, text, commands):
    (ROOT / name).parent.mkdir(parents=True)
    (ROOT / name).write_text(text)
    assert name in commands.refuse(f"{TASK} {ROWS}")


def test_files_with_other_names_do_not_block_a_folder(commands):
    RunFolder.named(str(ROOT / "pretrained")).write("config.json", {"layers": 2})
    commands.start()
    assert "continues in round 3" in commands.resume("--num-rounds 3")


@pytest.mark.parametrize("flags", ["", "--resume"])
def test_the_users_labels_block_no_command_and_stay_in_place(flags, commands):
    labels = {"default": "Ours"}
    RunFolder.named(str(ROOT)).write("labels.json", labels)
    assert main.main(f"{TASK} --num-rounds 1 --name a {flags}".split()) == 0
    (ROOT / "run.ckpt").unlink()
    assert "Moved the finished run" in commands.resume("--seeds 2 --num-rounds 2")
    assert RunFolder(ROOT).read("labels.json") == labels


def test_an_edit_names_only_the_runs_that_used_the_file(commands, request):
    request.addfinalizer(lambda: CLASSES.pop("few"))
    Path("few.py").write_text(COMPRESSOR)
    commands.start("--import few.py --uplink few(k=1) --uplink sign()")
    edit("few.py")
    for flags in "--seeds 2", "":
        warning = commands.resume(flags).splitlines()[-2]
        assert warning.startswith("Warning: few.py has changed")
        assert warning.endswith("and resume: few-k=1/seed-0")
    assert "few.py has changed" in read_notes()
    shutil.rmtree(ROOT / "few-k=1/seed-0")
    assert "has changed" not in commands.resume() + read_notes()


def test_each_part_of_a_single_run_has_the_hash_of_a_module(commands):
    Path("edited_net.py").write_text(MODEL)
    commands.resume(f"{TASK.replace('net.py', 'edited_net')} --num-rounds 2")
    edit("edited_net.py")
    assert "choose another --name" in commands.resume("--num-rounds 3")
    assert "default with seed 0 from round 3" in read_notes()


def test_a_run_without_hashes_gets_no_warning(commands):
    commands.start()
    config = read_configs(ROOT)[ROOT]
    del config["file_hashes"]
    RunFolder(ROOT).write("config.json", config)
    edit()
    assert "has changed" not in commands.resume("--num-rounds 3") + read_notes()


@pytest.fixture
def own_rows(commands):
    """A comparison of a compressor whose default is 0.5."""
    commands.write_compressor()
    commands.start(f"--import part.py {OWN_ROWS}")
    return ["part(fraction=0.5)", "part(fraction=0.25)"]


@pytest.mark.parametrize("default", [0.9, 0.25])
def test_an_edited_default_changes_no_label(default, commands, own_rows):
    commands.write_compressor(default=default)
    commands.resume()
    assert list_labels() == own_rows
    assert "Runs to execute" not in commands.resume(f"--only {own_rows[0]}")


def test_a_label_changes_only_when_its_run_is_repeated(commands, own_rows):
    commands.write_compressor(default=0.9)
    commands.resume("--num-rounds 3 --uplink part(fraction=0.25)")
    assert list_labels() == own_rows
    commands.resume()
    assert list_labels() == ["part(fraction=0.9)", own_rows[1]]
    assert list_labels(ROOT / "replaced/2") == own_rows[:1]


@pytest.mark.parametrize("flags", ["--seeds 2", "--uplink part(fraction=0.5)"])
def test_a_label_omits_a_default_that_would_mislead(flags, commands, own_rows):
    commands.write_compressor(default=0.9)
    commands.resume(flags)
    assert list_labels()[:2] == ["part()", own_rows[1]]


@pytest.mark.parametrize(
    ("num_rounds", "label"), [(2, "part(fraction=0.5)"), (3, "part()")]
)
def test_a_single_run_brings_its_arguments_into_a_row(num_rounds, label, commands):
    commands.write_compressor()
    commands.start("--import part.py --uplink part()")
    commands.write_compressor(default=0.9)
    commands.resume(f"{OWN_ROWS} --num-rounds {num_rounds}")
    assert list_labels() == [label, "part(fraction=0.25)"]


def test_a_run_without_stored_arguments_keeps_its_label(commands, own_rows):
    for folder, config in read_configs(ROOT).items():
        del config["compressors"]
        RunFolder(folder).write("config.json", config)
    commands.write_compressor(default=0.9)
    commands.resume()
    assert list_labels() == own_rows
    commands.resume("--num-rounds 3")
    assert read_labels(ROOT)["part"] == "part(fraction=0.9)"


@pytest.mark.parametrize("num_rounds", [2, 3, 10])
def test_a_stopped_extension_can_be_shortened(num_rounds, commands):
    commands.start(ROWS)
    commands.before_round = crash_in_round(6)
    commands.resume("--num-rounds 500", 1)
    commands.before_round = lambda *_: None
    assert "different num-rounds (2, now 1)" in commands.refuse("--num-rounds 1")
    assert "starts again in round 1" in commands.resume(f"--num-rounds {num_rounds}")
    assert count_rounds() == {"sign()": num_rounds, "f16()": num_rounds}


def test_only_the_saved_rounds_of_a_stopped_run_count(commands):
    commands.start("--uplink sign()")
    commands.before_round = crash_in_round(6)
    commands.resume(f"{ROWS} --num-rounds 500", 1)
    commands.before_round = lambda *_: None
    assert "different num-rounds (5, now 3)" in commands.refuse("--num-rounds 3")
    assert "continues in round 6" in commands.resume("--num-rounds 7")
    assert count_rounds() == {"sign()": 7, "f16()": 7}


def test_the_rounds_of_a_running_extension_count(commands):
    def interfere(run):
        assert "different num-rounds" in commands.refuse("--seed 7 --num-rounds 3")

    commands.start("--seeds 2")
    commands.before_run = interfere
    commands.resume("--num-rounds 4")


@pytest.mark.parametrize("default", [0.5, 0.9])
def test_an_import_replaces_one_with_its_file_name(default, commands, own_rows):
    os.chdir(shutil.copytree(Path.cwd(), "../copy"))
    commands.write_compressor(default=default)
    output = commands.resume("--import part.py")
    assert "replaces the folder's part.py" in output
    assert ("part.py has changed" in output) == (default != 0.5)
    imports = RunFolder(ROOT).read("request.json")["imports"]
    assert imports == [os.path.abspath("part.py")]
    assert list_labels() == own_rows


@pytest.mark.parametrize("suffix", [".py", ""])
def test_a_missing_import_is_dropped_if_another_is_named(suffix, commands):
    commands.write_compressor()
    commands.start(f"--import part{suffix} {OWN_ROWS}")
    commands.write_compressor()
    Path("part.py").unlink()
    assert f"Error: --import part{suffix}" in commands.refuse()
    commands.write_compressor("renamed.py")
    note = f"Dropping the folder's --import part{suffix}:"
    assert note in commands.resume(f"--import renamed{suffix}")
    assert "Dropping" not in commands.resume("--seeds 2")


def test_an_import_with_another_name_is_added(commands, own_rows, request):
    request.addfinalizer(lambda: CLASSES.pop("few"))
    Path("few.py").write_text(COMPRESSOR)
    commands.resume("--import few.py")
    assert RunFolder(ROOT).read("request.json")["imports"] == ["part.py", "few.py"]


def test_a_resume_builds_the_users_strategy_once_and_outside_the_lock(commands):
    Path("logged.py").write_text(STRATEGY)
    commands.start("--strategy logged.py:build")
    assert Path("locks.txt").read_text() == "False\n"


def test_only_pending_and_running_runs_are_locked(commands):
    def interfere(run):
        if run.settings.seed == 1:
            assert IN_USE in commands.refuse("--seed 1 --lr 0.5")
            assert IN_USE in commands.refuse("--seed 2")
            commands.resume("--seed 0")
            commands.resume("--seed 7")

    commands.before_run = interfere
    commands.start("--seeds 3")
    assert read_summaries(ROOT)[0].seeds == (0, 1, 2, 7)


def test_settings_are_compared_with_runs_that_have_no_files_yet(commands):
    def interfere(run):
        assert "different lr" in commands.refuse("--seed 7 --lr 0.5")

    commands.before_run = interfere
    commands.start("--seeds 2")


def test_a_request_that_grows_while_data_load_is_kept(commands, monkeypatch):
    commands.start("--seeds 2")

    def interfere(arguments, console):
        if arguments.runs[0].settings.seed == 3:
            commands.resume("--seed 2")
        return nullcontext(0)

    monkeypatch.setattr(main, "_prepare_tasks", interfere)
    commands.resume("--seed 3")
    assert RunFolder(ROOT).read("request.json")["settings"]["seed"] == [0, 1, 2, 3]


def test_a_server_that_outlives_its_command_keeps_its_run(commands):
    commands.start()
    with lock_writing(ROOT):
        assert IN_USE in commands.refuse("--num-rounds 3")


def test_the_locks_of_a_killed_command_are_no_contents(commands):
    RunFolder.named(str(ROOT)).write(".lock-1.json", {".": {}})
    for name in "1", "planning", "writer":
        (ROOT / f".lock-{name}").touch()
    assert main.main(f"{TASK} --num-rounds 1 --name a".split()) == 0
    assert not list(ROOT.glob(".lock*"))


def test_a_file_system_without_locks_works(commands, monkeypatch):
    break_locks(monkeypatch, errno.ENOLCK)
    commands.start(ROWS)
    assert count_rounds() == {"sign()": 2, "f16()": 2}


@pytest.mark.parametrize(
    ("first", "added", "rate", "values"),
    [
        (
            "--strategy fedavg --strategy fedadam",
            "--strategy fedavgm",
            "server-lr",
            [1, 0.1, 0.01],
        ),
        (
            "--optimizer sgd --optimizer adamw --only optimizer=sgd --seeds 2",
            "--only optimizer=adamw",
            "lr",
            [0.1, 0.01],
        ),
    ],
)
def test_existing_rows_keep_their_rates(first, added, rate, values, commands):
    commands.start(first)
    commands.resume(f"{added} --{rate} 0.01")
    commands.before_run = crash
    commands.resume("--num-rounds 3", 1)
    commands.before_run = lambda _: None
    commands.resume("--seeds 3")
    assert [row.settings[rate] for row in read_summaries(ROOT)] == values
    assert f"The rows differ in --{rate}" in read_notes()
    assert f"different {rate}" in commands.refuse(f"--{rate} 0.5")


def test_fewer_rounds_and_a_lost_checkpoint_do_not_block_a_folder(commands):
    commands.start()
    commands.resume("--num-rounds 1")
    (ROOT / "run.ckpt").unlink()
    commands.resume()
    assert count_rounds() == {"default": 2}


def test_a_copied_project_names_its_original_and_resumes_without_it(commands, tmp_path):
    commands.start()
    os.chdir(shutil.copytree(tmp_path / "project", tmp_path / "copy"))
    assert f"are read from {tmp_path / 'project'}" in commands.resume()
    shutil.rmtree(tmp_path / "project")
    assert "has changed" not in commands.resume("--num-rounds 3")


def test_a_stored_cluster_is_named_and_unknown_flags_are_ignored(commands):
    commands.start()
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        flags = {"ray_address": address, "import": ["missing.py"]}
        folder = RunFolder(ROOT)
        folder.write("request.json", folder.read("request.json") | {"flags": flags})
        assert f"Using the folder's --ray-address {address}" in commands.resume()


@pytest.mark.parametrize(
    ("first", "suggested"),
    [("my.ckpt", "my.ckpt"), ("runs/a/my.ckpt", "runs/b/my.ckpt")],
)
def test_a_copied_folder_needs_its_outside_checkpoint_again(first, suggested, commands):
    commands.start(f"--checkpoint {first}")
    assert ("outside the folder" in commands.resume()) == (first == suggested)
    shutil.copytree(ROOT, "runs/b")
    error = commands.refuse("--name b --num-rounds 3")
    commands.resume(error.partition("fl-lowrank simulate")[2])
    assert Path(suggested).read_text() == "3"


def test_the_wall_time_includes_the_rounds_of_a_killed_command(commands):
    commands.start()  # records three lines of 100 s, and no wall time
    commands.resume("--num-rounds 3")
    assert RunFolder(ROOT).read_wall_seconds() == 300


def test_subcommands_refuse_folders_that_are_not_theirs(commands, capsys):
    def refuse(flags):
        before = read_files()
        assert run_subcommand(flags.split()) == 1
        assert read_files() == before
        return capsys.readouterr().err

    ROOT.mkdir(parents=True)
    with claim_runs(ROOT, {ROOT / "single/seed-0": {}, ROOT / "optimal.json": {}}):
        assert IN_USE in refuse(GRAPH)
        assert IN_USE in refuse("optimal --out runs/a")
    (ROOT / "curves.png").touch()
    assert "would overwrite curves.png" in refuse(GRAPH)
    shutil.rmtree(ROOT)
    commands.start(ROWS)
    assert "a run with a server" in refuse(GRAPH)


def test_a_stopped_decentralised_run_can_be_shortened(commands):
    folder = RunFolder.named(str(ROOT / "single/seed-0"))
    stopped = {"topology": "cycle", "epochs": 500, "max-steps": 0}
    folder.write("config.json", {"run_config": stopped})
    folder.append_round({"round": 12, "step": 120})
    wanted = stopped | {"epochs": 10}
    run = RequestedRun(folder.path, wanted, get_last_round(wanted))
    (step,) = plan_runs([run], ROOT, read_existing_runs(ROOT, dict), ())
    assert step.action is Action.START


def test_decentralised_rows_with_other_rates_are_named(tmp_path):
    for row, rate in ("cycle", 0.1), ("torus", 0.2):
        folder = RunFolder.named(str(tmp_path / row / "seed-0"))
        folder.write("config.json", {"run_config": {"lr": rate}})
        folder.write("partition.json", {"edges": []})
        folder.append_round({"round": 1, "accuracy": 1, "accuracy_of_mean": 1})
    (note,) = describe_unlike_runs(read_summaries(tmp_path))
    assert note == "The rows differ in --lr: 0.1 (cycle); 0.2 (torus)."
