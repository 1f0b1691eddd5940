"""Code of the app in any layer of a strategy may choose the recipients."""

from __future__ import annotations

import pytest
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from fl_lowrank.strategies.inner.recipients import samples_freely
from tests.support.holders import hold
from tests.support.small_runs import Overriding, OwnLoop


class Choosing(FedAvg):
    def configure_train(self, *arguments):
        return list(super().configure_train(*arguments))[:1]


def wrap_in_flower(strategy):
    return DifferentialPrivacyServerSideFixedClipping(strategy, 0.0, 1.0, 2)


@pytest.mark.parametrize(
    ("create", "is_free"),
    [(FedAvg, True), (Overriding, True), (Choosing, False), (OwnLoop, False)],
)
def test_a_strategy_samples_freely_only_if_every_layer_does(create, is_free):
    assert samples_freely(create()) == is_free
    assert samples_freely(wrap_in_flower(create())) == is_free
    assert not samples_freely(hold(create(), "strategy"))
