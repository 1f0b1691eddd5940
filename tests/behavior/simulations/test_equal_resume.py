"""A resume needs only the folder's name, and does not change the result."""

import os
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from simulations.experiments import EXPERIMENTS
from simulations.report.notes import notes
from simulations.report.summary import read_summaries
from simulations.server.strategy import Annealed
from simulations.storage import client_state
from simulations.storage.results import RunFolder, read_configs

SMALL = "--engine loopback --train-samples 120 --local-steps 2"
SAMPLED = f"{SMALL} --set model=mlp --num-clients 4 --fraction-train 0.5 --num-rounds 5"
TINY = f"{SMALL} --model logistic --num-clients 2 --num-rounds 2 --name a"
RESUME = "--name a --resume"
ROOT = Path("runs/a")
FAMILIES = EXPERIMENTS["families"].settings


@contextmanager
def interrupt_before(round_):
    configure = Annealed.configure_train

    def stop(self, server_round, *arguments):
        if server_round == round_:
            raise KeyboardInterrupt
        return configure(self, server_round, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Annealed, "configure_train", stop)
        yield


def assert_equal_runs(*folders):
    models = (torch.load(Path(folder, "model.pt")) for folder in folders)
    torch.testing.assert_close(*models, rtol=0, atol=0)
    for a, b in zip(*(RunFolder(Path(x)).read_rounds() for x in folders), strict=True):
        assert a.keys() == b.keys()
        for key in "loss", "bytes_up", "bytes_down", "bytes_down_evaluate":
            assert a.get(key) == b.get(key), (a["round"], key)


def read_notes(root=ROOT):
    return " ".join(notes(read_summaries(root)))


def list_runs():
    return sorted(folder.relative_to(ROOT).as_posix() for folder in read_configs(ROOT))


def backdate():
    """Give the folder the version of release 0.16, which stored no request."""
    (ROOT / "request.json").unlink()
    for folder, config in read_configs(ROOT).items():
        config["versions"]["fl-lowrank"] = "0.16.0"
        RunFolder(folder).write("config.json", config)


@pytest.mark.parametrize(
    "flags",
    [
        "--uplink powersgd(rank=2)",
        f"--uplink '{FAMILIES['sparse dithering']['uplink']}'",
        f"--uplink '{FAMILIES['importance']['uplink']}'",
        "--uplink topk(fraction=0.1) --feedback ef21",
        "--strategy fedadam",
        "--strategy fedavgm --model digits-cnn-bn",
        "--lr-end-factor 0.1 --augment crop-flip",
        "--strategy diloco --preset compact",
        "--uplink topk(fraction=0.1) --feedback ef21 --memory per-node",
        "--optimizer adamw --moments compressed",
        "--initial-model seed --fraction-evaluate 1",
        "--feedback plain",
        "--uplink identity()",
    ],
)
def test_a_stop_between_rounds_changes_no_bit(flags, simulate):
    flags = f"{SAMPLED} {flags}"
    simulate(f"{flags} --name whole")
    with interrupt_before(3):
        text = simulate(f"{flags} --name a --out 'my runs'", 130)
    command = text.partition("To continue: fl-lowrank simulate")[2]
    assert "continues in round 3 of 5" in simulate(command)
    assert_equal_runs("runs/whole", "my runs/a")


@pytest.mark.parametrize(
    "flags",
    [
        f"{SMALL} --model logistic --num-clients 2 --num-rounds 5 --uplink none",
        SAMPLED,
    ],
    ids=["plain", "compressed"],
)
def test_an_extension_after_months_has_the_same_evaluations(flags, simulate):
    flags = f"{flags} --evaluate-every 3"
    simulate(f"{flags} --name whole")
    simulate(f"{flags} --name a --num-rounds 2")
    for path in ROOT.rglob("*"):
        os.utime(path, (1e9, 1e9))
    simulate(f"{RESUME} --num-rounds 5")
    assert_equal_runs("runs/whole", ROOT)


def test_a_large_state_is_deleted_and_the_report_notes_its_loss(simulate, monkeypatch):
    monkeypatch.setattr(client_state, "MAX_KEPT_BYTES", 1000)
    with interrupt_before(2):
        assert "about 26.0 kB. Over 1.00 kB, it is deleted" in simulate(TINY, 130)
    assert "Deleted the clients' state" in simulate(RESUME)
    assert not (ROOT / "client-state").exists()
    assert "lost their state" not in read_notes()
    simulate(f"{RESUME} --num-rounds 3")
    assert (
        "2 of the clients had lost their state at the resume in round 3" in read_notes()
    )


def test_a_small_state_is_kept_although_its_estimate_was_large(tmp_path):
    model_bytes = client_state.MAX_KEPT_BYTES
    with client_state.keep_client_state(tmp_path, 2, model_bytes, print):
        (tmp_path / "state").write_bytes(bytes(100))
    assert (tmp_path / "state").exists()


def test_the_users_state_folder_is_never_deleted(simulate, monkeypatch, tmp_path):
    monkeypatch.setattr(client_state, "MAX_KEPT_BYTES", 0)
    monkeypatch.setenv("FL_LOWRANK_MEMORY_DIR", str(tmp_path / "own"))
    assert "client-state" not in simulate(TINY)
    assert len(list(tmp_path.glob("own/*.memory"))) == 2


def test_a_comparison_grows_by_rows_seeds_and_rounds(simulate):
    with interrupt_before(1):
        text = simulate(f"{TINY} --lr 0.1 --lr 0.2 --seed 5 --uplink none", 130)
    assert text.endswith(f"fl-lowrank simulate {RESUME}\n")
    assert "Runs to execute: 2 " in simulate(RESUME)
    assert "Runs to execute: 1 " in simulate(f"{RESUME} --lr 0.3")
    assert "Runs to execute: 3 " in simulate(f"{RESUME} --seeds 2")
    assert "different momentum" in simulate(f"{RESUME} --momentum 0.5", 1)
    assert "different num-rounds" in simulate(f"{RESUME} --num-rounds 1", 1)
    assert "Runs to execute" not in simulate(RESUME)
    assert "starts again in round 1 of 3" in simulate(f"{RESUME} --num-rounds 3")
    assert list_runs() == [f"lr=0.{x}/seed-{n}" for x in "123" for n in "56"]
    assert {row.num_rounds for row in read_summaries(ROOT)} == {3}


def test_a_single_run_becomes_part_of_a_comparison(simulate):
    flags = f"digits-compare {TINY} --seed 0 --only default"
    simulate(f"{flags} --name whole")
    with interrupt_before(2):
        simulate(flags, 130)
    assert "different seed" in simulate(f"{RESUME} --seed 1", 1)
    assert "Runs to execute: 1 " in simulate(f"{RESUME} --only identity")
    assert "continues in round 2 of 2" in simulate(RESUME)
    assert list_runs() == ["default/seed-0", "identity/seed-0"]
    assert_equal_runs("runs/whole", ROOT / "default/seed-0")


def test_a_resume_finds_relative_paths_from_another_folder(simulate, monkeypatch):
    Path("width.txt").write_text("64")
    Path("relative_model.py").write_text(
        "from pathlib import Path\nfrom torch import nn\ndef build():\n"
        "    width = int(Path('width.txt').read_text())\n"
        "    return nn.Sequential(nn.Flatten(), nn.Linear(width, 10))"
    )
    flags = f"{SMALL} {RESUME} --model relative_model.py:build --num-clients 2"
    simulate(f"{flags} --num-rounds 1")
    monkeypatch.chdir("runs")
    assert "round 2 of 2" in simulate(f"{RESUME} --out . --num-rounds 2")


def test_an_older_run_keeps_the_rates_of_sgd(simulate):
    flags = f"{TINY} --strategy fedadam --optimizer adamw"
    simulate(f"{flags} --server-lr 1 --lr 0.1")
    backdate()
    text = simulate(f"{flags} --resume --num-rounds 3")
    assert "Using --server-lr 1 for fedadam.\nUsing --lr 0.1 for adamw." in text


def test_an_older_run_keeps_its_norm_limit(simulate):
    simulate(f"{TINY} --max-norm 1000")
    request = RunFolder(ROOT).read("request.json")
    del request["settings"]["max-norm"]  # since that value was the default
    RunFolder(ROOT).write("request.json", request)
    simulate(f"{RESUME} --num-rounds 3")
    simulate(f"{TINY} --name b")
    (old,), (new,) = (read_configs(ROOT.with_name(x)).values() for x in "ab")
    assert old["run_config"]["max-norm"] == 1000.0
    assert "earlier" not in old
    assert new["run_config"]["max-norm"] == 0.0


def test_the_older_pathological_partition_is_never_mixed_in_silence(simulate):
    flags = f"{TINY} --partition pathological --uplink none --resume"
    flags = flags.replace("--train-samples 120", "").replace("clients 2", "clients 4")
    simulate(flags)
    backdate()
    assert "Warning: this run began before" in simulate(f"{flags} --num-rounds 3")
    assert "until round 2 the run had samples in use 'some', now 'all'" in read_notes()
    assert "cannot be compared" in simulate(f"{RESUME} --seeds 2", 1)
    shutil.rmtree(ROOT)
    simulate(f"{flags} --seeds 2")
    backdate()
    simulate(f"{flags} --seeds 2")
    assert "cannot be compared" in simulate(f"{flags} --seeds 3", 1)
