"""Draws sequences of commands and edits, and checks a result folder after each."""

import itertools
import re
import shutil
from pathlib import Path

import pytest
from hypothesis import seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from simulations.storage.results import RunFolder, read_configs
from tests.support.reports import read_labels
from tests.support.result_folders import (
    OWN_ROWS,
    ROOT,
    TASK,
    Commands,
    crash,
    edit,
    read_files,
    read_notes,
)

ROWS = "--strategy fedavg --strategy fedavgm"
STARTS = [
    *(OWN_ROWS, ROWS, "", "--seeds 2", "--uplink part()"),
    f"{ROWS} --only strategy=fedavg",
]
CHANGES = [
    *(ROWS, "--strategy fedadam --server-lr 0.01", "--strategy fedadam"),
    *("--uplink sign()", "--uplink auto --uplink none"),
    *("--seeds 2", "--seed 2", "--num-rounds 1", "--lr 0.3"),
    *("--only strategy=fedavg", "--only strategy=fedavgm"),
]
#: After how many starts of runs and rounds a command fails; None if it does not.
FAILURES = st.none() | st.integers(0, 8)


def identify_rounds(folder: Path) -> list[object]:
    """Return values that differ between any two attempts at a round."""
    rounds = RunFolder(folder).read_rounds()
    return [(entry.get("attempt"), entry.get("seconds")) for entry in rounds]


class FolderHistory(RuleBasedStateMachine):
    def __init__(self, folder: Path, *, trains: bool) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.commands = Commands(folder, self.patch, trains=trains)
        self.num_rounds = 2
        self.version = 0  # of the model's file
        self.finished: list[list[object]] = []
        self.versions: dict[object, int] = {}  # by the attempt at a round
        self.compressor, self.default = Path("part.py"), 0.5
        self.defaults: dict[object, float] = {}  # by the attempt at a round
        self.numbers = itertools.count()
        self.commands.write_compressor(str(self.compressor), self.default)

    def teardown(self) -> None:
        self.patch.undo()

    def execute(self, flags: str, failure: int | None) -> bool:
        """Run a command, check its effects, and return whether it was accepted."""
        events = itertools.count()

        def count_event(*_):
            number = next(events)
            if number == 0:
                assert "another command is using" in self.commands.refuse()
            if number == failure:
                crash()

        self.commands.before_run = self.commands.before_round = count_event
        before = read_files()
        code, output = self.commands.attempt(flags)
        if code and "has crashed" not in output:
            assert read_files() == before
            return False
        for folder, config in read_configs(ROOT).items():
            rounds = identify_rounds(folder)
            self.versions = dict.fromkeys(rounds, self.version) | self.versions
            self.defaults = dict.fromkeys(rounds, self.default) | self.defaults
            if len(rounds) > config["run_config"]["num-rounds"]:
                self.finished.append(rounds)
        if not code and (versions := self.list_versions()) is not None:
            assert ("net.py has changed" in output) == (versions != {self.version})
        return True

    def list_versions(self) -> set[int] | None:
        """Return the versions of all rounds; None if one is only in a checkpoint."""
        rounds = [x for run in read_configs(ROOT) for x in identify_rounds(run)[1:]]
        return None if (None, None) in rounds else {self.versions[x] for x in rounds}

    @initialize(flags=st.sampled_from(STARTS), failure=FAILURES)
    def start(self, flags, failure):
        assert self.execute(f"{TASK} --import part.py --num-rounds 2 {flags}", failure)

    @rule(failure=FAILURES)
    def resume(self, failure):
        assert self.execute("", failure)
        if failure is None:
            assert "Runs to execute" not in self.commands.resume()

    @rule(failure=FAILURES)
    def add_rounds(self, failure):
        self.num_rounds += 1
        assert self.execute(f"--num-rounds {self.num_rounds}", failure)

    @rule(flags=st.sampled_from(CHANGES), is_longer=st.booleans(), failure=FAILURES)
    def add_or_select_runs(self, flags, is_longer, failure):
        if is_longer:
            self.num_rounds += 1
            flags += f" --num-rounds {self.num_rounds}"
        self.execute(flags, failure)

    @rule(stop=st.integers(0, 8), failure=FAILURES)
    def extend_too_far_and_lower_rounds(self, stop, failure):
        assert self.execute("--num-rounds 500", stop)
        saved = [RunFolder(x.parent).count_rounds() for x in ROOT.rglob("run.ckpt")]
        self.num_rounds = max([self.num_rounds, *saved]) + 1
        assert self.execute(f"--num-rounds {self.num_rounds}", failure)
        if failure is None:
            lengths = {RunFolder(x).count_rounds() for x in read_configs(ROOT)}
            assert lengths == {self.num_rounds}

    @rule(is_renamed=st.booleans(), failure=FAILURES)
    def import_from_another_file(self, is_renamed, failure):
        name = f"part{next(self.numbers)}"
        if is_renamed:
            self.compressor.unlink()
            self.compressor = Path(f"{name}.py")
        else:
            self.compressor = Path(f"copy-of-{name}", self.compressor.name)
        self.commands.write_compressor(str(self.compressor), self.default)
        assert self.execute(f"--import {self.compressor.as_posix()}", failure)

    @rule(failure=FAILURES)
    def edit_default(self, failure):
        if not any(ROOT.glob("strategy=*")):  # all combinations would be too many runs
            self.execute(OWN_ROWS, None)
        self.default = round(self.default + 0.01, 2)
        self.commands.write_compressor(str(self.compressor), self.default)
        assert self.execute("", failure)

    @rule()
    def edit_model(self):
        edit()
        self.version += 1

    @rule(index=st.integers(0, 3))
    def delete_run(self, index):
        if folders := sorted(ROOT.glob("*/seed-*")):
            folder = folders[index % len(folders)]
            rounds = identify_rounds(folder)
            self.finished = [x for x in self.finished if x != rounds[: len(x)]]
            shutil.rmtree(folder)

    @rule()
    def delete_checkpoint(self):
        for folder in read_configs(ROOT):
            (folder / "run.ckpt").unlink(missing_ok=True)

    @invariant()
    def finished_results_exist(self):
        stored = [identify_rounds(path.parent) for path in ROOT.rglob("rounds.jsonl")]
        for rounds in self.finished:
            assert any(other[: len(rounds)] == rounds for other in stored)

    @invariant()
    def report_names_unlike_runs(self):
        text, lengths, rates = read_notes(), set(), set()
        for folder, config in read_configs(ROOT).items():
            if (length := len(identify_rounds(folder))) > 1:
                lengths.add(length)
                rates.add(config["run_config"]["server-lr"])
        assert ("differ in number of rounds" in text) == (len(lengths) > 1)
        assert ("differ in --server-lr" in text) == (len(rates) > 1)
        if (versions := self.list_versions()) is not None:
            assert ("net.py has changed" in text) == (len(versions) > 1)

    @invariant()
    def labels_have_the_values_of_their_runs(self):
        for root in ROOT, *ROOT.glob("replaced/*"):
            for row, label in read_labels(root).items():
                value = re.search(r"part\(fraction=([\d.]+)", label)
                if value and "fraction" not in row:
                    runs = (root / row).glob("seed-*")
                    rounds = {x for run in runs for x in identify_rounds(run)[1:]}
                    rounds.discard((None, None))  # only in a checkpoint
                    assert {self.defaults[x] for x in rounds} <= {float(value[1])}

    @invariant()
    def no_lock_is_left(self):
        assert not list(ROOT.rglob(".lock*"))


def check_histories(tmp_path_factory, num_examples, *, trains):
    """Check the rules after each step of some drawn histories."""

    @seed(0)
    def build_machine():
        return FolderHistory(tmp_path_factory.mktemp("project"), trains=trains)

    limits = settings(max_examples=num_examples, stateful_step_count=10)
    run_state_machine_as_test(build_machine, settings=limits)
