"""Custom compressors can be passed to strategies as instances."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import pytest
from flwr.serverapp.strategy import FedAvg

import fl_lowrank as fll
from fl_lowrank.compressors import COMPRESSORS, plugins
from fl_lowrank.research.mixing import metropolis
from fl_lowrank.research.topology import cycle
from fl_lowrank.strategies import Compressed, CompressedGrid, Consensus
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import distance, quadratic_app, train


@dataclass(frozen=True)
class Largest(fll.TopK):
    """``topk`` under another name."""

    name: ClassVar[str] = "largest"


@pytest.fixture(autouse=True)
def _unregister() -> Iterator[None]:
    yield
    COMPRESSORS.pop(Largest.name, None)


def test_an_instance_is_sent_by_its_name() -> None:
    custom = Compressed(FedAvg(), uplink=Largest(k=9), downlink=Largest(k=20), seed=0)
    built_in = Compressed(FedAvg(), uplink="topk(k=9)", downlink="topk(k=20)", seed=0)
    assert str(custom.uplink.codec) == "largest(k=9)"
    assert distance(train(custom).arrays, train(built_in).arrays) == 0.0
    assert plugins.needs("largest(k=9)")[0].startswith("largest=")
    assert custom.ledger.round(1)["bytes_up"] > 0


def test_an_instance_is_accepted_wherever_a_spec_string_is() -> None:
    chain = fll.Then(Largest(k=9), fll.Natural())
    assert Consensus(metropolis(cycle(4)), compressor=chain).compressor is not None
    grid = LoopbackGrid(quadratic_app(), 1)
    assert str(Compressed(FedAvg(), chain).uplink.codec) == f"{chain}"
    assert (
        CompressedGrid(grid, uplink=chain)._run_state.uplink.codec.at(1) == f"{chain}"
    )
