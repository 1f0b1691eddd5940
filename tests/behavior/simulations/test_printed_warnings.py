"""The command names ignored settings, and repeats the server's warnings."""

import logging
from pathlib import Path

import pytest

from simulations import server_app
from simulations.runner.arguments import read_arguments
from simulations.server.ignored_settings import list_ignored_flags
from simulations.server.logged_warnings import LoggedWarnings

OWN = "tests.support.own_strategies"
TINY = "--engine loopback --model logistic --train-samples 80 --num-clients 2"


@pytest.fixture
def list_warnings(simulate, monkeypatch, caplog):
    """Return a function that runs the command with logs, and lists its warnings."""
    run_federated = server_app.run_federated

    def run_with_log(grid, settings):
        caplog.clear()
        with caplog.at_level(logging.WARNING, "flwr"):
            run_federated(grid, settings)
        console_handler = logging.getLogger("flwr").handlers[0]
        with Path(settings.out, "log.txt").open("a", encoding="utf-8") as log:
            log.writelines(f"{console_handler.format(x)}\n" for x in caplog.records)

    def run_command(flags):
        lines = simulate(f"{TINY} --name a --num-rounds 2 {flags}").splitlines()
        return [line for line in lines if line.startswith("Warning")]

    monkeypatch.setattr(server_app, "run_federated", run_with_log)
    return run_command


def test_a_run_with_the_default_compression_has_no_warning(list_warnings):
    assert not list_warnings("")


def test_ignored_settings_and_lost_state_are_named_once(list_warnings):
    first = list_warnings(f"--strategy {OWN}:Misconfiguring --server-lr 2")
    parts = "--server-lr is", "--local-epochs", "write 'proximal-mu'", "--batch-size"
    for line, part in zip(first, parts, strict=True):
        assert part in line
    (added,) = set(list_warnings("--resume --num-rounds 3")) - set(first)
    assert "the checkpoint does not hold Misconfiguring.counter" in added


@pytest.mark.parametrize(
    ("flags", "ignored"),
    [
        ("--momentum 0.9 --alpha 1 --preset compact --uplink sign()", ""),
        ("--optimizer adamw --weight-decay 0 --weight-decay 5", "weight-decay"),
        ("--optimizer adamw --optimizer sgd --weight-decay 5", "weight-decay"),
        ("--optimizer adamw --momentum 0.9", "momentum"),
        ("--proximal-mu 0.01 --buffer-size 2", "proximal-mu buffer-size"),
        ("--strategy fedavg --strategy fedprox --proximal-mu 1", ""),
        ("--partition iid --partition dirichlet --alpha 1 --alpha 2", "alpha"),
        ("--strategy fedbuff --fraction-train 0.5", "fraction-train"),
        ("--local-steps 1 --local-epochs 1 --mbit-up 1", "local-epochs mbit-up"),
        ("--held-out 0 --fraction-evaluate 1", "fraction-evaluate"),
        ("--uplink none --feedback plain", "feedback"),
        ("--uplink identity() --initial-model seed", "initial-model"),
        ("--uplink sign() --downlink identity() --preset compact", "preset"),
        ("--evict-after 2", "evict-after"),
        ("--evict-after 2 --feedback ef21", ""),
    ],
)
def test_a_flag_without_effect_is_named(flags, ignored):
    arguments = read_arguments(f"{TINY} {flags}".split())
    runs = [run.settings for run in arguments.all_runs]
    warnings = list_ignored_flags(arguments.request.settings, runs)
    assert {x.split()[1].removeprefix("--") for x in warnings} == set(ignored.split())


def test_new_warnings_of_the_server_are_grouped(tmp_path):
    folders = [tmp_path / name for name in "ab"]
    earlier = "WARNING :   Compressed: from an earlier command\n"
    added = (
        "WARNING :   Compressed: late in round 1\n"
        "WARNING 2026-01-02 03:04:05,678:   Compressed: late in round 20\n"
        "INFO :      Compressed: a summary\n"
        "(ClientAppActor pid=1) WARNING :   Compressed: from a client\n"
        "WARNING :   CompressedGrid: a table\n\tits row\n"
    )
    for folder in folders:
        folder.mkdir()
        (folder / "log.txt").write_text(earlier)
    warnings = LoggedWarnings(folders)
    for folder in folders:
        (folder / "log.txt").write_text(earlier + added)
    assert list(warnings.describe(tmp_path)) == [
        "Warning in a, b (1 more like this in log.txt): Compressed: late in round 1",
        "Warning in a, b: CompressedGrid: a table\n\tits row",
    ]
