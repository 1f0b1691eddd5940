"""Strategies as a researcher passes them to ``fl-lowrank simulate --strategy``."""

from __future__ import annotations

from flwr.serverapp.strategy import FedAvg, FedProx

from tests.support import legacy_runs


class Proximal(FedProx):
    def __init__(self, **sampling):
        super().__init__(proximal_mu=2.0, **sampling)


class Choosing(FedAvg):
    def configure_train(self, *arguments):
        return list(super().configure_train(*arguments))[:1]

    def aggregate_train(self, *arguments):
        return super().aggregate_train(*arguments)[0], None


class Looping(FedAvg):
    def start(self, *arguments, **options):
        return super().start(*arguments, **options)


def build_without_sampling():
    return FedAvg()


def build_legacy(**sampling):
    return legacy_runs.fedavg()
