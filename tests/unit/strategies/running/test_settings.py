"""Settings given as strings are parsed, validated, and sent in canonical form."""

import os
from pathlib import Path
from typing import Any

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, ConsensusMod, FileHome
from fl_lowrank.errors import SettingError
from fl_lowrank.research import topology
from fl_lowrank.research.mixing.weights import metropolis
from fl_lowrank.strategies import (
    AsynchronousGossip,
    Compressed,
    CompressedGrid,
    Consensus,
    Gossip,
)
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    NUM_NODES,
    initial_arrays,
    logged,
    quadratic_app,
    record_requests,
    train,
)

RING = topology.cycle(NUM_NODES)


def test_clients_are_sent_canonical_spec_strings() -> None:
    """Every release can parse the canonical form, whatever the user typed."""
    typed = "# all\n“W”, 'bn*': exact\n*: Top-K(10 %) -> Natural  # rest".replace(
        "W", "w"
    )
    strategy = Compressed(FedAvg(), typed, "EF21", exact="bn.*, w*")
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    requests = record_requests(grid)
    train(strategy, grid=grid, arrays=initial_arrays(buffers=True), num_rounds=1)
    assert len(requests) >= NUM_NODES
    for request in requests:
        rules = "w: identity(); bn*: identity(); *: topk(fraction=0.1) >> natural()"
        assert request.codec == rules
        assert request.feedback == "ef21"
        assert request.exact == ("bn.*", "w*")


@pytest.mark.parametrize(
    ("given", "attribute", "value"),
    [
        ({"memory": "Sum"}, "memory", "sum"),
        ({"memory": "per_node"}, "memory", "per-node"),
        ({"evict_after": "5"}, "evict_after", 5),
        ({"evict_after": ""}, "evict_after", None),
        ({"max_norm": "1e2"}, "max_norm", 100.0),
        ({"max_norm": "none"}, "max_norm", None),
        ({"node_timeout": "60"}, "node_timeout", 60.0),
        ({"seed": "3"}, "seed", 3),
        ({"linear": "false", "feedback": "none"}, "linear", False),
        ({"linear": "None"}, "linear", True),
        ({"uplink": "None"}, "uplink", None),
        ({"downlink": ""}, "downlink", None),
        ({"downlink": "Identity"}, "downlink", None),
        ({"checkpoint": ""}, "checkpoint", None),
    ],
)
def test_arguments_are_parsed_from_strings(
    given: dict[str, Any], attribute: str, value: Any
) -> None:
    found = getattr(Compressed(FedAvg(), **given), attribute)
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize("path", ["~/a b.ckpt", Path("~/a b.ckpt")])
def test_checkpoint_path_expands_the_home_folder(path: str | Path) -> None:
    assert Compressed(FedAvg(), checkpoint=path).checkpoint == Path.home() / "a b.ckpt"


def test_a_grid_parses_string_arguments_too() -> None:
    strings = {"seed": "3", "node_timeout": "60", "max_norm": "1e2", "evict_after": "5"}
    values = {"seed": 3, "node_timeout": 60.0, "max_norm": 100.0, "evict_after": 5}
    found = []
    for given in (strings, values):
        grid = CompressedGrid(LoopbackGrid(quadratic_app(), NUM_NODES), **given)
        found.append(train(FedAvg(), grid=grid).arrays["w"].data)
    assert found[0] == found[1]
    with pytest.raises(SettingError, match="seed to be an integer"):
        CompressedGrid(LoopbackGrid(quadratic_app(), NUM_NODES), seed=0.5)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"memory": "disk"}, "memory to be 'sum' or 'per-node', found 'disk'"),
        ({"evict_after": "0"}, "evict_after of at least 1, found 0"),
        ({"evict_after": "1,5"}, "found '1,5'; a comma between digits"),
        ({"max_norm": "much"}, "max_norm to be a number, found 'much'"),
        ({"seed": "0.5"}, "seed to be an integer, found '0.5'; it is not an integer"),
        ({"seed": True}, "seed to be an integer, found True"),
        ({"linear": "maybe"}, "linear to be true or false, found 'maybe'"),
        ({"node_timeout": "-1"}, "node_timeout of at least 0, found -1"),
    ],
)
def test_invalid_arguments_are_rejected(given: dict[str, Any], reason: str) -> None:
    with pytest.raises(SettingError, match=reason):
        Compressed(FedAvg(), **given)


def test_decentralised_arguments_are_parsed_from_strings() -> None:
    strategy = Consensus(
        metropolis(RING),
        periods="1; 1; 2; 2",
        compressor="TopK(50%)",
        gamma="0.4",
        train_periods="2",
        evaluate_every="3",
        exact="bn*",
        seed="4",
    )
    assert strategy.periods == (1, 1, 2, 2)
    assert strategy.train_periods == (2, 2, 2, 2)
    assert (strategy.gamma, strategy.evaluate_every, strategy.seed) == (0.4, 3, 4)
    assert str(strategy.compressor) == "topk(fraction=0.5)"
    assert Consensus(metropolis(RING), compressor="none").compressor is None
    assert Gossip(RING, "2", matching="no").matching is False
    assert AsynchronousGossip(RING, "1; 0.5; 1; 2").speeds == (1.0, 0.5, 1.0, 2.0)


# --- patterns that match no array -----------------------------------------------------


@pytest.mark.parametrize(
    "settings",
    [
        {"uplink": "W: identity(); *: natural()"},
        {"uplink": "*: natural(); w: identity()"},
        {"downlink": "W: identity(); *: natural()"},
        {"exact": ["w, v"]},
    ],
)
def test_unused_rules_are_rejected_at_the_start(settings: dict[str, Any]) -> None:
    with pytest.raises(
        SettingError, match=r"matches no array of the model|is never used"
    ):
        train(Compressed(FedAvg(), **settings))


def test_an_unmatched_wildcard_rule_only_warns() -> None:
    with logged() as lines:
        train(Compressed(FedAvg(), "conv*: f16(); *: natural()"), num_rounds=1)
    assert any(
        "uplink: 'conv*' matches no array of the model" in line for line in lines
    )


def test_decentralised_strategies_reject_unmatched_patterns() -> None:
    app = quadratic_app([ConsensusMod()])
    with pytest.raises(SettingError, match="compressor: 'W' matches no array"):
        train(Consensus(metropolis(RING), compressor="W: f16(); *: natural()"), app)
    with pytest.raises(SettingError, match="exact: 'v' matches no array"):
        train(Gossip(RING, exact="v"), app)


# --- eviction -------------------------------------------------------------------------


@pytest.mark.parametrize("feedback", ["ef", "ef21", "plain"])
@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("partition-1", ["partition-1"]),
        (["partition-1"], ["partition-1"]),
        pytest.param(
            "Partition-1; partition-2", ["partition-1", "partition-2"], id="text"
        ),
        (["partition-1, 2"], ["partition-1", "partition-2"]),
        pytest.param([1], ["partition-1"], id="number"),
        ("", []),
    ],
)
def test_clients_are_evicted_by_name(
    feedback: str, names: Any, expected: list[str], tmp_path: Path
) -> None:
    checkpoint = tmp_path / "new" / "folder" / "run.ckpt"

    def make() -> Compressed:
        return Compressed(FedAvg(), "*: natural()", feedback, checkpoint=checkpoint)

    train(make(), num_rounds=1)
    with logged() as lines:
        train(make(), num_rounds=2, resume=str(checkpoint), evict=names)
    evicted = [line.split()[2] for line in lines if "from the feedback state" in line]
    assert evicted == expected


def test_evicting_an_unknown_client_is_an_error(tmp_path: Path) -> None:
    checkpoint = tmp_path / "run.ckpt"
    train(Compressed(FedAvg(), checkpoint=checkpoint), num_rounds=1)
    before = checkpoint.read_bytes()
    with pytest.raises(
        SettingError, match=r"evict 'partition-9'.*never seen.*-0, part"
    ):
        train(Compressed(FedAvg()), resume=checkpoint, evict="partition-9")
    with pytest.raises(SettingError, match="has no clients yet, so resume from a c"):
        train(Compressed(FedAvg()), evict="partition-1")
    assert checkpoint.read_bytes() == before


# --- paths ----------------------------------------------------------------------------


def test_a_folder_is_rejected_as_a_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="to be a file, found the folder"):
        train(Compressed(FedAvg(), checkpoint=tmp_path))
    assert list(tmp_path.iterdir()) == []


def test_an_empty_resume_path_starts_a_new_run() -> None:
    result = train(Compressed(FedAvg()), num_rounds=1, resume="")
    assert list(result.train_metrics_clientapp) == [1]


def test_client_state_paths_are_resolved_and_validated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", os.fspath(tmp_path))
    for home in (FileHome(), FileHome(" "), FileHome(tmp_path / "fl-lowrank")):
        assert home.folder == tmp_path / "fl-lowrank"
    assert FileHome("~/m").folder == Path.home() / "m"
    found = CompressionMod(memory="~/m").memory
    assert isinstance(found, FileHome)
    assert found.folder == Path.home() / "m"
    assert CompressionMod(memory="Auto").memory == ConsensusMod(memory="").memory
    with pytest.raises(SettingError, match="expected an absolute path, found 'files'"):
        CompressionMod(memory="files")
