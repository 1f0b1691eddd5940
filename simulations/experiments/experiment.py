"""An experiment: runs of one task, for all combinations of settings and seeds."""

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fl_lowrank.compare.equal_bytes.sizes import SizedUplink
from fl_lowrank.compare.paper.facets import Facets
from fl_lowrank.defaults import AUTO

from ..common.command import check_overrides
from ..config import SOURCE_KEYS, Settings, default_run_config
from ..settings.sources import make_absolute
from ..storage.results import folder_name, uplink_label

#: By the key of a learning rate: the key and the value that select Adam.
ADAM_CHOICES = {"server-lr": ("strategy", "fedadam"), "lr": ("optimizer", "adamw")}
#: The defaults of Flower and PyTorch. With the rates of SGD, Adam ends at chance.
_ADAM_RATES = {"server-lr": 0.1, "lr": 0.001}


@dataclass(frozen=True)
class Run:
    """One run of an experiment.

    Attributes
    ----------
    name : str
        Folder of its results in the experiment's folder: ``setting/seed-n``.
    facets : Facets
        The method, size and swept values of the run's row.
    rate_notes : Mapping[str, str]
        A line for each learning rate that was chosen for the run, by the rate's key.
    sized_uplink : SizedUplink, optional
        What the uplink is fitted to. Until then, `settings` has the default uplink.
    keeps_feedback : bool
        Whether the user or the row has chosen the error feedback.
    """

    name: str
    facets: Facets
    num_clients: int
    settings: Settings
    rate_notes: Mapping[str, str] = field(default_factory=dict, hash=False)
    sized_uplink: SizedUplink | None = None
    keeps_feedback: bool = False

    @property
    def setting(self) -> str:
        """The name of the run's row in tables and figures."""
        return self.facets.label

    @property
    def notes(self) -> tuple[str, ...]:
        """The lines to print before the run."""
        return tuple(self.rate_notes.values())

    @property
    def row_folder(self) -> str:
        """The name of the folder that has all seeds of the run's setting."""
        return self.name.partition("/")[0]


@dataclass(frozen=True)
class Experiment:
    """A grid of runs: every setting is run with every seed.

    Attributes
    ----------
    common : Mapping[str, Any]
        Run config overrides that all settings share.
    settings : Mapping[str, Mapping[str, Any]]
        Run config overrides of each setting, by name. A setting with an empty name is
        labelled by its uplink.
    description : str
        One line for the help.
    other_task_note : str
        Printed below the report if the user has changed the dataset or the model.
    options : Mapping[str, Mapping[str, Any]]
        The values that `comparing` has given to each setting, by name.
    origins : Mapping[str, str]
        The name that each of these settings had before.
    takes_uplinks : bool
        Whether each ``--uplink`` adds a row.
    adam_rates : Mapping[str, float]
        The learning rates for `ADAM_CHOICES`, unless a rate is named.
    choose_dataset : callable, optional
        Returns the default dataset when the runs are listed, so that an import does not
        read the data folder.
    """

    num_clients: int
    common: Mapping[str, Any] = field(default_factory=dict)
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=lambda: {"": {}})
    seeds: tuple[int, ...] = (0,)
    description: str = ""
    other_task_note: str = ""
    options: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    origins: Mapping[str, str] = field(default_factory=dict)
    takes_uplinks: bool = False
    adam_rates: Mapping[str, float] = field(default_factory=_ADAM_RATES.copy)
    choose_dataset: Callable[[], str] | None = None

    @property
    def compared(self) -> frozenset[str]:
        """The run config keys that distinguish the settings."""
        keys = frozenset().union(*self.settings.values()) or frozenset({"uplink"})
        return keys | {rate for rate, (key, _) in ADAM_CHOICES.items() if key in keys}

    def with_uplinks(self, uplinks: Iterable[str]) -> Experiment:
        """Return an experiment with a row for each uplink that no row has yet."""
        known = {config["uplink"] for _, config in self._configs({})}
        added = {spec: {"uplink": spec} for spec in uplinks if spec not in known}
        return replace(self, settings={**self.settings, **added})

    def comparing(
        self, options: Mapping[str, Sequence[Any]], preset: str = "default"
    ) -> Experiment:
        """Return an experiment with one setting per combination of option values.

        `options` lists the values by run config key. Each existing setting is combined
        with each combination. The uplink ``auto`` is labelled by the `preset`.
        """
        self._check(options)
        settings, by_row, origins = {}, {}, {}
        for name, changes in self.settings.items():
            for values in itertools.product(*options.values()):
                chosen = dict(zip(options, values, strict=True))
                config = {"uplink": AUTO, "preset": preset, **changes, **chosen}
                row = _describe_row(name, chosen, config).label
                origins[row] = name
                settings[row], by_row[row] = {**changes, **chosen}, chosen
        return replace(self, settings=settings, options=by_row, origins=origins)

    def runs(self, overrides: Mapping[str, Any], num_clients: int | None) -> list[Run]:
        """List the runs, one per setting and seed, with the user's overrides applied.

        A seed among the overrides replaces the list of seeds.
        """
        if self.choose_dataset is not None:
            common = {"dataset": self.choose_dataset(), **self.common}
            with_data = replace(self, common=common, choose_dataset=None)
            return with_data.runs(overrides, num_clients)
        self._check(overrides)
        clients = self.num_clients if num_clients is None else num_clients
        found = []
        folders: dict[str, str] = {}
        for name, config in self._configs(overrides):
            origin, chosen = self.origins.get(name, name), self.options.get(name, {})
            facets = _describe_row(origin, chosen, config)
            setting = facets.label
            if setting not in folders:
                folders[setting] = _new_folder(setting, folders.values())
            sources = {key: make_absolute(config[key]) for key in SOURCE_KEYS}
            named = {**self.common, **self.settings[name], **overrides}
            notes = {}
            for rate, (key, adam) in ADAM_CHOICES.items():
                if config[key] == adam and rate not in named:
                    config[rate] = self.adam_rates[rate]
                    notes[rate] = f"Using --{rate} {config[rate]:g} for {adam}."
            if sized := SizedUplink.parse(config["uplink"]):
                config["uplink"] = AUTO
            settings = Settings.from_run_config(config | sources)
            run = f"{folders[setting]}/seed-{settings.seed}"
            keeps = "feedback" in {*self.settings[name], *overrides}
            found.append(Run(run, facets, clients, settings, notes, sized, keeps))
        return found

    def select_note(self, runs: Iterable[Run]) -> str:
        """Return `other_task_note` if it applies to any of the runs, or else ""."""
        own_task = self.common.get("dataset"), self.common.get("model")
        tasks = {(run.settings.dataset, run.settings.model) for run in runs}
        return "" if tasks == {own_task} else self.other_task_note

    def _check(self, keys: Iterable[str]) -> None:
        plain = dict(self._configs({}))
        check_overrides(
            plain, keys, "run your own settings without naming an experiment"
        )

    def _configs(
        self, overrides: Mapping[str, Any]
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        seeds = (overrides["seed"],) if "seed" in overrides else self.seeds
        for name, changes in self.settings.items():
            for seed in seeds:
                config = default_run_config() | dict(self.common) | dict(changes)
                yield name, config | {"seed": seed} | dict(overrides)


def _describe_row(
    name: str, chosen: Mapping[str, Any], config: Mapping[str, Any]
) -> Facets:
    """Return the facets of a row with a `name`, or "", and the `chosen` values."""
    uplink = uplink_label(chosen.get("uplink", config["uplink"]), config["preset"])
    sized = SizedUplink.parse(uplink)
    sweep = {key: str(value) for key, value in chosen.items() if key != "uplink"}
    facets = Facets(sized.method, sized.size) if sized else Facets(uplink)
    if "uplink" in chosen:
        place = list(chosen).index("uplink")
        return replace(facets, sweep=sweep, group=name, place=place)
    if name == uplink or not (name or sweep):
        return replace(facets, sweep=sweep)
    if name and not sized:
        return Facets(name, sweep=sweep)
    return replace(facets, sweep=sweep, group=name, place=None)


def _new_folder(setting: str, others: Collection[str]) -> str:
    """Return a folder name for a setting, with a numeric suffix if it is taken."""
    plain = folder_name(setting)
    names = itertools.chain([plain], (f"{plain}-{i}" for i in itertools.count(2)))
    return next(name for name in names if name not in others)
