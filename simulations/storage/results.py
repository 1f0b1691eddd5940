"""The result files of one run, from which all tables and plots are built.

A run's folder holds config.json (run config and versions), partition.json, rounds.jsonl
(one line per round; round 0 is before training), time.json (the wall time) and, after a
failure, error.json. A single run also has model.pt. In an experiment's root folder,
settings.json has the method, size and swept values of each row.

If a run was resumed from a checkpoint with different settings, config.json has two more
entries: `since`, the first round with the current settings, and `earlier`, a list of
the previous contents, each with its own `since`. The entry `file_hashes` lists the
hashes of the user's files for each part of the run, again with `since`, and the entry
`compressors` likewise lists the complete arguments of the compressors.

Finished runs that were repeated are in numbered subfolders of replaced/.
"""

import json
import math
import os
import platform
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import nn

import fl_lowrank
from fl_lowrank.defaults import AUTO, DEFAULT_UPLINK
from fl_lowrank.runtime.system import retry_while_in_use

from ..config import ADDED_KEYS
from ..data.custom import CONVERTED
from ..errors import SimulationError
from .compressor_calls import CompressorCall, list_calls
from .user_files import hash_user_files

_VERSIONS_OF = ("constriction", "flwr", "numpy", "torch")

_LONGEST_NAME = 100
NAMES_FILE = "settings.json"
_ROUNDS = "rounds.jsonl"
_TIME = "time.json"
MODEL_FILE = "model.pt"
CHECKPOINT_FILE = "run.ckpt"
LOG_NAME = "log.txt"
_FILES = ("config.json", "partition.json", _ROUNDS, _TIME, "error.json", MODEL_FILE)
#: Patterns for all files of a run, in the order in which they are moved.
RUN_FILES = (f"{CHECKPOINT_FILE}*", LOG_NAME, *reversed(_FILES))
REPLACED_FOLDER = "replaced"
_FILE_HASHES = "file_hashes"
_COMPRESSORS = "compressors"

#: Settings that say where a run takes place; they affect results only by rounding.
PLACE_SETTINGS = frozenset({"out", "checkpoint", "device"})
#: Settings that may change on resume without making the rounds incomparable.
DURATION_SETTINGS = frozenset({"num-rounds", "evaluate-every", "timeout", "evict"})
#: The key of the data's hash in config.json, and among the compared settings.
DATA_HASH = "data_hash"
#: The key of the samples' form in config.json. The setting of that name may be auto.
FORM = "samples"
#: The key in config.json that says how to use model.pt.
TASK = "task"
#: The key in rounds.jsonl of the clients that had no state at a resume after the round.
LOST_STATE = "num_lost_states"
#: The key of the references that the server had no room for in the round, if any.
EVICTED = "num_evicted"
#: The key of the room that references have needed so far, if it is above the default.
REFERENCE_BYTES = "reference_bytes"
#: The key in rounds.jsonl of the accuracy on classes that only limited clients hold.
LIMITED = "limited_accuracy"
#: The key in config.json of the frozen parameters: their names, and their bytes beside
#: those of the model. It is missing if there are none, and before release 0.25.
FROZEN = "frozen"
#: The key in rounds.jsonl of the number of clients that have received a model so far.
NUM_SERVED = "num_served"
DISCARDED_WARNING = (
    "this run began before release 0.17, when the partition 'pathological' left "
    "samples unused. The remaining rounds train on other samples than the earlier "
    "ones, so start a new run for a result that can be repeated."
)

type Round = dict[str, Any]


class StorableSettings(Protocol):
    """Settings that can be stored in a run's files."""

    def to_run_config(self) -> dict[str, Any]:
        """Return the settings by name."""
        ...


@dataclass(frozen=True)
class RunFolder:
    """Reader and writer of one run's folder; writes nothing if `path` is None."""

    path: Path | None

    @classmethod
    def named(cls, out: str) -> RunFolder:
        """Open the folder given by the run config's `out`, and create it if needed.

        If `out` is empty, nothing is written.
        """
        if not out:
            return cls(None)
        path = Path(out)
        path.mkdir(parents=True, exist_ok=True)
        return cls(path)

    def write_start(
        self,
        settings: StorableSettings,
        partition: dict[str, Any],
        first_round: float | None = None,
        arrays: Mapping[str, Sequence[int]] | None = None,
        data_hash: str | None = None,
        form: str | None = None,
        task: Mapping[str, Any] | None = None,
        frozen: Mapping[str, Any] | None = None,
    ) -> None:
        """Write config.json and partition.json before the first round.

        `first_round` is given only when resuming from a checkpoint. For a new run,
        `SimulationError` is raised if the folder already holds rounds.
        """
        if first_round is None and self.read_rounds():
            raise SimulationError(
                f"{self.path} holds the rounds of another run: choose another out, or "
                "resume that run from its checkpoint."
            )
        versions = {}
        for name in _VERSIONS_OF:
            with suppress(metadata.PackageNotFoundError):  # constriction is optional
                versions[name] = metadata.version(name)
        versions["fl-lowrank"] = fl_lowrank.__version__
        versions["python"] = platform.python_version()
        config: dict[str, Any] = {
            "run_config": settings.to_run_config(),
            "versions": versions,
        }
        if data_hash is not None:
            config[DATA_HASH] = data_hash
        if form is not None:
            config[FORM] = form
        if task is not None:
            config[TASK] = task
        if frozen is not None and self._counts_frozen(first_round):
            config[FROZEN] = frozen
        if arrays is not None:
            config["arrays"] = {name: list(shape) for name, shape in arrays.items()}
        since = first_round or 1
        if hashes := hash_user_files(config["run_config"]):
            config[_FILE_HASHES] = self._add_part(_FILE_HASHES, since, files=hashes)
        if calls := [asdict(call) for call in list_calls(config["run_config"])]:
            config[_COMPRESSORS] = self._add_part(_COMPRESSORS, since, calls=calls)
        if first_round is not None:
            config |= self._settings_history(config, partition, first_round)
        self.write("config.json", config)
        self.write("partition.json", partition)
        self.clear_error()

    def _counts_frozen(self, first_round: float | None) -> bool:
        """Return False for a resumed run whose earlier rounds lack `NUM_SERVED`."""
        before = self.read_config() if first_round is not None else None
        return before is None or FROZEN in before

    def _add_part(self, key: str, since: float, **content: Any) -> list[dict[str, Any]]:
        """Return an entry's parts before a round, and a new part with `content`."""
        stored = (self.read_config() or {}).get(key, ())
        parts = [part for part in stored if part["since"] < since]
        if not parts or any(parts[-1][name] != x for name, x in content.items()):
            parts.append({"since": since, **content})
        return parts

    def _read_parts(self, key: str) -> list[dict[str, Any]]:
        """Return the parts of an entry of config.json that have completed a round."""
        last = math.ceil(self.count_rounds())
        stored = (self.read_config() or {}).get(key, ())
        return [part for part in stored if part["since"] <= last]

    def read_file_versions(self) -> dict[str, dict[float, str]]:
        """Return the hashes of each of the user's files, by their first round.

        A version that has completed no round is omitted.
        """
        versions: dict[str, dict[float, str]] = {}
        for part in self._read_parts(_FILE_HASHES):
            for name, digest in part["files"].items():
                versions.setdefault(name, {})[part["since"]] = digest
        return versions

    def read_calls(self) -> list[list[CompressorCall] | None]:
        """Return the compressors of each part of the run that has completed a round.

        None stands for rounds from before release 0.19, which stored no arguments.
        """
        parts = self._read_parts(_COMPRESSORS)
        calls = [[CompressorCall(**call) for call in part["calls"]] for part in parts]
        begins_unknown = not parts or parts[0]["since"] > 1
        return [None, *calls] if begins_unknown and self.count_rounds() else [*calls]

    def _settings_history(
        self, config: dict[str, Any], partition: dict[str, Any], first_round: float
    ) -> dict[str, Any]:
        """Return `since` and `earlier` for config.json if settings have changed."""
        before = self.read("config.json")
        if before is None:
            return {}
        known = self.read("partition.json") or {}
        before["num_clients"] = known.get("num_clients")
        before.pop("arrays", None)  # resuming cannot change the model's shapes
        before.pop(TASK, None)
        before.pop(FROZEN, None)
        before.pop(_FILE_HASHES, None)
        before.pop(_COMPRESSORS, None)
        earlier, since = before.pop("earlier", []), before.setdefault("since", 0)
        others = before["num_clients"] != partition.get("num_clients")
        changes = changed_settings(stored_settings(before), stored_settings(config))
        if others or set(changes) - DURATION_SETTINGS:
            return {"since": first_round, "earlier": [*earlier, before]}
        return {"since": since, "earlier": earlier} if earlier else {}

    def append_round(self, entry: Round) -> None:
        """Append one line to rounds.jsonl.

        Existing lines for this round and later ones are dropped, because a resumed run
        repeats those rounds.
        """
        if self.path is None:
            return
        rounds = self.read_rounds()
        kept = [before for before in rounds if before["round"] < entry["round"]]
        if len(kept) < len(rounds) or self._is_truncated():
            self.write_rounds([*kept, entry])
            return
        with (self.path / _ROUNDS).open("a", encoding="utf-8") as file:
            file.write(json.dumps(entry) + "\n")

    def write_rounds(self, rounds: Sequence[Round]) -> None:
        """Replace rounds.jsonl atomically."""
        self._replace(_ROUNDS, "".join(json.dumps(entry) + "\n" for entry in rounds))

    def write_model(self, model: nn.Module) -> None:
        """Save a model's state dict for the CPU, unless the run is one of several."""
        if self.path is None:
            return
        if self.find_comparison() and not (self.path / CHECKPOINT_FILE).exists():
            return
        state = model.state_dict()  # with the metadata that `load_state_dict` reads
        for name, x in state.items():
            state[name] = x.cpu().contiguous()
        new = self.path / f"{MODEL_FILE}.new"
        torch.save(state, new)
        retry_while_in_use(partial(new.replace, self.path / MODEL_FILE))

    def find_comparison(self) -> Path | None:
        """Return the root folder of the comparison that the run is part of, if any."""
        if self.path is None or not self.path.name.startswith("seed-"):
            return None
        root = self.path.parent.parent
        return root if (root / NAMES_FILE).is_file() else None

    def move_to(self, target: Path) -> None:
        """Move the run's files into another folder, and config.json last."""
        assert self.path is not None
        target.mkdir(parents=True, exist_ok=True)
        for pattern in RUN_FILES:
            for path in sorted(self.path.glob(pattern)):
                retry_while_in_use(partial(path.replace, target / path.name))

    def has_results(self) -> bool:
        """Return whether the folder may hold more than an unfinished attempt."""
        assert self.path is not None
        if (self.path / MODEL_FILE).exists():  # also after an extension has failed
            return True
        if self.read_config() is None:
            return any((self.path / x).exists() for x in ("config.json", _ROUNDS))
        return not self.is_unfinished()

    def is_unfinished(self) -> bool:
        """Return whether the run lacks the last round that its config.json asks for."""
        config = self.read_config()
        if config is None:
            return False
        return not self.reaches(get_last_round(config["run_config"]))

    def _is_truncated(self) -> bool:
        """Return whether the last line is incomplete, as after a killed process."""
        assert self.path is not None
        path = self.path / _ROUNDS
        written = path.read_bytes() if path.is_file() else b""
        return bool(written) and not written.endswith(b"\n")

    def clear(self) -> None:
        """Remove a run's files, so that the run can restart from scratch."""
        if self.path is not None:
            for name in _FILES:
                (self.path / name).unlink(missing_ok=True)

    def clear_error(self) -> None:
        """Remove the error.json of an earlier attempt."""
        if self.path is not None:
            (self.path / "error.json").unlink(missing_ok=True)

    def write_error(self, error: Exception) -> None:
        """Record the exception that ended the run in error.json."""
        self.write("error.json", {"type": type(error).__name__, "message": str(error)})

    def add_wall_seconds(self, seconds: float) -> None:
        """Record how long the run took; the parts of a resumed run add up."""
        self.write(_TIME, {"wall_seconds": self.read_wall_seconds() + seconds})

    def restore_wall_seconds(self) -> None:
        """Count the rounds of a killed command, which could not record its time."""
        seconds = sum(entry.get("seconds", 0.0) for entry in self.read_rounds())
        self.add_wall_seconds(max(seconds - self.read_wall_seconds(), 0.0))

    def read_wall_seconds(self) -> float:
        """Read the run's wall time, including its start; 0 if it is unknown."""
        return float((self.read(_TIME) or {}).get("wall_seconds", 0.0))

    def read(self, name: str) -> dict[str, Any] | None:
        """Read one of the JSON files; return None if it does not exist."""
        text = self._read_text(name)
        if text is None:
            return None
        content: dict[str, Any] = json.loads(text)
        return _upgrade_config(content) if name == "config.json" else content

    def read_config(self) -> dict[str, Any] | None:
        """Read config.json; return None if it is missing, or another program's."""
        with suppress(ValueError):
            match json.loads(self._read_text("config.json") or ""):
                case {"run_config": dict()} as config:
                    return _upgrade_config(dict(config))
        return None

    def _read_text(self, name: str) -> str | None:
        if self.path is not None and (self.path / name).is_file():
            with suppress(FileNotFoundError):  # another command may move the file
                return (self.path / name).read_text("utf-8")
        return None

    def read_rounds(self) -> list[Round]:
        """Read the lines of rounds.jsonl that are complete."""
        lines = (self._read_text(_ROUNDS) or "").splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.endswith("\n")]

    def count_rounds(self) -> float:
        """Return the last completed round; on a graph, that may be a fraction."""
        last: float = max((entry["round"] for entry in self.read_rounds()), default=0)
        return last

    def reaches(self, last: Mapping[str, float]) -> bool:
        """Return whether any round reaches one of the values in `last`, by key."""
        return any(
            entry[key] >= least
            for entry in self.read_rounds()
            for key, least in last.items()
        )

    def write(self, name: str, content: dict[str, Any]) -> None:
        """Write one of the JSON files."""
        self._replace(name, json.dumps(content, indent=2) + "\n")

    def _replace(self, name: str, text: str) -> None:
        """Write a file atomically, because the process may be killed at any time."""
        if self.path is not None:
            new = self.path / f"{name}.new"
            new.write_text(text, encoding="utf-8")
            retry_while_in_use(partial(new.replace, self.path / name))


def compute_message_bytes(runs: Iterable[Iterable[Round]]) -> float:
    """Return the bytes of a client's mean training reply in some runs; 0 for none."""
    entries = [entry for rounds in runs for entry in rounds]
    count = sum(entry.get("num_replies", 0) for entry in entries)
    return sum(x.get("bytes_up", 0) for x in entries) / count if count else 0.0


def find_run_files(root: Path, name: str) -> list[Path]:
    """Return the files with a name below a folder, except those of replaced runs."""
    paths = []
    for parent, folders, files in os.walk(root):
        folder = Path(parent)
        if folder != root and folder.name == REPLACED_FOLDER:
            # A row may have this name too.
            folders[:] = [x for x in folders if x.startswith("seed-")]
        if name in files:
            paths.append(folder / name)
    return sorted(paths, key=lambda path: path.parts)


def read_configs(root: Path) -> dict[Path, dict[str, Any]]:
    """Return the config.json of each run below a folder, by the run's folder."""
    paths = find_run_files(root, "config.json")
    return {p.parent: x for p in paths if (x := RunFolder(p.parent).read_config())}


def is_decentralised(run_config: Mapping[str, Any]) -> bool:
    """Return whether stored settings are those of training on a graph."""
    return "topology" in run_config


def get_last_round(run_config: Mapping[str, Any]) -> dict[str, float]:
    """Return the values, by key of rounds.jsonl, of which any one ends a run."""
    if is_decentralised(run_config):
        steps = run_config.get("max-steps") or math.inf
        return {"round": run_config["epochs"], "step": steps}
    return {"round": run_config.get("num-rounds", 0)}


def _predates(config: Mapping[str, Any], minor: int) -> bool:
    """Return whether a config.json is from before release 0.`minor`."""
    found = re.match(r"0\.(\d+)", config.get("versions", {}).get("fl-lowrank", "0.1"))
    return found is not None and int(found[1]) < minor


def divides_classes(run_config: Mapping[str, Any]) -> bool:
    """Return whether a run has the pathological partition with unequal sizes."""
    is_pathological = run_config.get("partition") == "pathological"
    return is_pathological and run_config.get("size-skew") != 0


def discarded_samples(config: Mapping[str, Any]) -> bool:
    """Return whether a config.json's partition discarded samples, as before 0.17."""
    return divides_classes(config.get("run_config", {})) and _predates(config, 17)


def predates_step_ahead(config: Mapping[str, Any]) -> bool:
    """Return whether a config.json is from before release 0.6, with classic ``ef``."""
    return _predates(config, 6)


def predates_auto(config: Mapping[str, Any]) -> bool:
    """Return whether a config.json is from before release 0.13.

    Those releases stored ``auto`` as the default's spec string, which therefore
    selected the preset.
    """
    return _predates(config, 13)


def _upgrade_config(config: dict[str, Any]) -> dict[str, Any]:
    """Restore ``auto`` in a config.json of an earlier release, and in its history."""
    for part in config, *config.get("earlier", ()):
        run_config = part.get("run_config", {})
        if predates_auto(part) and run_config.get("uplink") == DEFAULT_UPLINK:
            run_config["uplink"] = AUTO
    return config


def stored_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the run config of a config.json, with the data's form and any hash."""
    settings: dict[str, Any] = ADDED_KEYS | config["run_config"]
    if divides_classes(settings):
        settings["samples in use"] = "some" if discarded_samples(config) else "all"
    settings[FORM] = config.get(FORM, CONVERTED)
    if DATA_HASH in config:
        settings[DATA_HASH] = config[DATA_HASH]
    return settings


def changed_settings(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """List the settings in which two runs differ.

    File paths, the device, and settings that only one of the runs has, are ignored.
    The data's hash and form are listed only if no other setting explains their change.
    """
    shared = before.keys() & now.keys() - PLACE_SETTINGS
    changed = {key for key in shared if before[key] != now[key]}
    if changed & {"dataset", "train-samples"}:
        changed.discard(DATA_HASH)
    if changed & {"dataset", "model"} or AUTO in (before.get(FORM), now.get(FORM)):
        changed.discard(FORM)
    return sorted(changed)


def uplink_label(uplink: str, preset: str) -> str:
    """Return the label of an uplink in tables: the preset, or its spec string."""
    return preset if uplink == AUTO else uplink


def folder_name(setting: str) -> str:
    """Convert a setting's name to a folder name that is safe in any shell."""
    return re.sub(r"[^\w.=]+", "-", setting).strip("-.")[:_LONGEST_NAME] or "setting"


def existing_checkpoint(checkpoint: Path | None) -> Path | None:
    """Return the path of a checkpoint if the file exists, otherwise None."""
    return checkpoint if checkpoint is not None and checkpoint.exists() else None
