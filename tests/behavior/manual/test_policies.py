"""A change of the precision policy outdates the stored runs that it can affect."""

import json

import pytest

from benchmarks.manual import comparison
from benchmarks.manual.catalog import load_results
from benchmarks.manual.results import FOLDER, Benchmark, Results
from fl_lowrank import defaults
from fl_lowrank.downlink import precision

#: Some stored runs of each kind: their benchmarks, and a part of their settings.
RUNS = {
    "plain": ("training", {"compressed": False}),
    "lossless": ("privacy", {"compressed": False}),
    "all train": ("training", {"task": "segmentation", "compressed": True}),
    "sampled": ("cross-device", {"method": "default"}),
    "written": ("large-training", {"task": "cnn", "uplink": defaults.DEFAULT_UPLINK}),
    "unbiased": ("cross-device", {"method": "unbiased"}),
    "eden": ("comparison", {"uplink": "eden(bits=3)"}),
    "control": ("precise", {"method": "control"}),
    "optimizer": ("training", {"task": "fedadam", "compressed": True}),
    "variates": ("training", {"task": "scaffold_appended", "compressed": True}),
    "svd": ("training", {"task": "lora_svd", "compressed": True}),
    "no feedback": ("no-feedback", {"strategy": "median", "uplink": "auto"}),
    "central DP": ("no-feedback", {"strategy": "central DP", "uplink": "auto"}),
    "compact": ("comparison", {"task": "cifar10", **comparison.COMPACT.settings}),
    "precise": ("precise", {"method": "precise"}),
}
LOSSY = RUNS.keys() - {"plain", "lossless"}
WATERFILL = LOSSY - {"control", "eden"}
DEFAULT = {"all train", "sampled", "variates", "svd"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Return a folder with the stored runs, as if they had today's policy."""
    folder = tmp_path_factory.mktemp("results")
    for name in {name for name, _ in RUNS.values()}:
        stored = json.loads((FOLDER / f"{name}.json").read_text("utf-8"))
        stored["policy"] = load_results(name).policy
        for run in stored["runs"]:
            run.pop("release", None)
        (folder / f"{name}.json").write_text(json.dumps(stored), "utf-8")
    return folder


def find_outdated(folder):
    """Return the kinds of runs that have to be measured again."""
    names = [path.stem for path in folder.iterdir()]
    missing = {name: load_results(name, folder).list_missing() for name in names}
    return {
        kind
        for kind, (name, settings) in RUNS.items()
        if any(run.items() >= settings.items() for run in missing[name])
    }


@pytest.mark.parametrize(
    ("constant", "value", "outdated"),
    [
        ("downlink.precision.START_NMSE", 0.5, LOSSY - {"control"}),
        ("downlink.precision.MIN_MODEL_BYTES", 0, LOSSY - {"control"}),
        ("downlink.precision.FROZEN_NMSE", 0.5, WATERFILL),
        ("downlink.precision.REFACTORED_NMSE", 0.5, {"svd"}),
        ("plan.values.MAX_MODEL_NMSE", 10.0, WATERFILL),
        ("plan.small_arrays._SMALL_VECTOR", 1, LOSSY),
        pytest.param(
            "defaults.MAX_ABSENCE", 1000, {"sampled", "compact"}, id="absence"
        ),
        ("compressors.allocation.rate_control._ATTEMPTS", 1, WATERFILL),
        (
            "compressors.allocation.bit_limit.MIN_LIMIT_BYTES",
            0,
            {"all train", "sampled"},
        ),
    ],
)
def test_a_constant_outdates_the_runs_of_its_mechanism(
    constant, value, outdated, folder, monkeypatch
):
    monkeypatch.setattr(f"fl_lowrank.{constant}", value)
    assert find_outdated(folder) == outdated


LOOSE = "waterfill(nmse=0.25)"
LOOSE_PAIR = defaults.SpecPair(LOOSE, LOOSE)


@pytest.mark.parametrize(
    ("preset", "change", "outdated"),
    [
        ("default", {"uplink": LOOSE}, DEFAULT),
        (
            "default",
            {"downlink": LOOSE},
            WATERFILL - {"optimizer", "compact", "precise"},
        ),
        ("default", {"max_bits": 0.1}, {"all train", "sampled"}),
        ("default", {"scales_with_absence": False}, {"sampled"}),
        ("default", {"absence_nmse": 0.1}, {"sampled"}),
        ("default", {"with_server_optimizer": LOOSE_PAIR}, {"optimizer"}),
        ("default", {"with_variates": LOOSE_PAIR}, {"variates"}),
        pytest.param(
            "default",
            {"uplink_without_feedback": LOOSE},
            {"no feedback", "central DP"},
            id="without feedback",
        ),
        ("compact", {"refinement_floor": None}, {"compact"}),
        ("precise", {"uplink": LOOSE}, {"precise"}),
    ],
)
def test_a_preset_outdates_the_runs_that_use_the_changed_part(
    preset, change, outdated, folder, monkeypatch
):
    old = defaults.PRESETS[preset]
    new = defaults.Preset(**old._asdict() | old.protections._asdict() | change)
    monkeypatch.setitem(defaults.PRESETS, preset, new)
    assert find_outdated(folder) == outdated


def test_a_new_preset_or_an_unused_constant_outdates_nothing(folder, monkeypatch):
    monkeypatch.setitem(defaults.PRESETS, "new", defaults.Preset(LOOSE, LOOSE))
    monkeypatch.setattr(defaults, "NEW_UPLINK", LOOSE, raising=False)
    monkeypatch.setattr(defaults, "DEFAULT_TIMEOUT", 60.0)
    assert not find_outdated(folder)


def test_a_new_constant_outdates_nothing_and_is_recorded(tmp_path, monkeypatch):
    path, benchmark = tmp_path / "runs.json", Benchmark(dict, [{"seed": 0}], str)
    Results(path, benchmark).add({"seed": 0}, {"up": 1.0}, 0.5)
    path.write_text(path.read_text("utf-8").replace('"START_NMSE"', '"OLD"'), "utf-8")
    assert not Results(path, benchmark).list_missing()
    Results(path, benchmark).save()
    monkeypatch.setattr(precision, "START_NMSE", 0.5)
    assert Results(path, benchmark).list_missing() == [{"seed": 0}]


def test_saving_keeps_no_outdated_run(tmp_path, monkeypatch):
    runs = [{"compressed": False}, {"compressed": True}]
    path, benchmark = tmp_path / "runs.json", Benchmark(dict, runs, str)
    for run in runs:
        Results(path, benchmark).add(run, {"up": 1.0}, 0.5)
    monkeypatch.setattr(precision, "START_NMSE", 0.5)
    Results(path, benchmark).save()
    assert Results(path, benchmark).list_missing() == [{"compressed": True}]
