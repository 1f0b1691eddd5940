"""Tests of training with the compressors that clients of release 0.6 do not know."""

from __future__ import annotations

from pathlib import Path

import pytest

from fl_lowrank.compat.compressors import downgrade_downlink_spec
from fl_lowrank.errors import ProtocolError
from fl_lowrank.protocol_versions import FIRST, PLANS, TIED, WATERFILL
from tests.releases.app import Model, distance, train_uncompressed
from tests.releases.peers import Peer, start_release, train
from tests.support.downlink_network import Network, train_model

pytestmark = pytest.mark.ci

#: Each new compressor, and an older one of the same rate.
SPECS = {
    "dct_topk(fraction=0.1) >> natural()": "topk(fraction=0.1) >> natural()",
    "nf4(double_quant=true)": "uniform(bits=4, block=64)",
}
FALLBACK = "ecsq(nmse=0.05)"


@pytest.mark.slow
@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("link", ["uplink", "downlink"])
def test_training_is_as_accurate_as_with_a_similar_compressor(
    link: str, spec: str, tmp_path: Path
) -> None:
    expected, errors = train_uncompressed(10), []
    for i, compressor in enumerate((spec, SPECS[spec])):
        settings = {"uplink": "identity()", "downlink": None, link: compressor}
        run = train(Peer(), Peer(), "message", tmp_path / str(i), settings, 10)
        errors.append(distance(run.model, expected))
    assert 0.0 < errors[0] < 1.5 * errors[1]


@pytest.mark.parametrize(
    ("spec", "version"),
    [
        *((spec, PLANS) for spec in SPECS),
        ("*.bias: f16(); *: rotated(inner=nf4())", PLANS),
        ("waterfill(ratio=0.01)", WATERFILL),
        ("marginals()", WATERFILL),
    ],
)
def test_downlink_falls_back_below_the_required_version(
    spec: str, version: int
) -> None:
    assert downgrade_downlink_spec(spec, version) == spec
    assert downgrade_downlink_spec(spec, version - 1) == FALLBACK


@pytest.mark.parametrize("spec", ["nf4: f16(); *: topk(k=9)", "a_plugin(k=9)"])
def test_downlink_keeps_first_release_compressors_and_plugins(spec: str) -> None:
    assert downgrade_downlink_spec(spec, FIRST) == spec


@pytest.mark.parametrize("version", [PLANS, TIED])
def test_a_new_client_replays_only_deltas_that_it_can_decode(version: int) -> None:
    network = Network("nf4()", 3)
    network.send(train_model(0), 0, "ab", version=PLANS)
    network.get(train_model(1), 1, "c", version=version)
    (stored,) = network.messages["a"].links
    assert (stored in network.messages["c"].links) == (version == PLANS)


@pytest.mark.slow
def test_clients_of_release_0_6_get_a_fallback_or_reject(tmp_path: Path) -> None:
    with start_release("1d53238", tmp_path / "release") as old:

        def run(folder: str, **settings: str | None) -> Model:
            return train(Peer(), old, "message", tmp_path / folder, settings, 3).model

        expected = run("fallback", downlink=FALLBACK)
        for i, spec in enumerate(SPECS):
            assert distance(run(str(i), downlink=spec), expected) == 0.0
        assert not old.take_warnings()
        with pytest.raises(ProtocolError, match="unknown compressor 'nf4'"):
            run("uplink", uplink="nf4()", downlink=None)
