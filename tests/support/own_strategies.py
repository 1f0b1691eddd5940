"""Strategies as a researcher passes them to ``fl-lowrank simulate --strategy``."""

import itertools
import random

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    FedProx,
)

from tests.support import legacy_runs
from tests.support.holders import hold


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


class Unchanged(FedAvg):
    pass


class Decaying(FedAvg):
    """Lowers the rate in even rounds, and averages each model with the last one."""

    def __init__(self, **sampling):
        super().__init__(**sampling)
        self.last = {}

    def configure_train(self, server_round, arrays, config, grid):
        if server_round % 2 == 0:
            config["lr"] *= 0.7
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self.rate = messages[0].content["config"]["lr"]
        return messages

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        model = arrays.to_torch_state_dict()
        self.last = {k: (x + self.last.get(k, x)) / 2 for k, x in model.items()}
        own = {"rate": self.rate, "loss": metrics["train_loss"], "dropped": 7}
        return ArrayRecord(self.last), MetricRecord(own)


def draw_numbers():
    return [random.random(), np.random.rand(), torch.rand(()).item()]  # noqa: NPY002


class Drawing(FedAvg):
    """Reports the random numbers that each method has drawn."""

    def __init__(self, **sampling):
        super().__init__(**sampling)
        self.first = draw_numbers()

    def configure_train(self, *arguments):
        self.drawn = draw_numbers()
        return super().configure_train(*arguments)

    def configure_evaluate(self, *arguments):
        self.drawn = draw_numbers()
        return super().configure_evaluate(*arguments)

    def aggregate_train(self, *arguments):
        return super().aggregate_train(*arguments)[0], self.aggregate_evaluate()

    def aggregate_evaluate(self, *_):
        return MetricRecord({"first": self.first, "draws": self.drawn + draw_numbers()})


class Misconfiguring(FedAvg):
    """Sends keys that clients ignore, and has a state that no checkpoint holds."""

    def __init__(self, **sampling):
        super().__init__(**sampling)
        self.counter = itertools.count()

    def configure_train(self, server_round, arrays, config, grid):
        copy = ConfigRecord({**config, "local_epochs": 5, "proximal_mu": 1, "tag": 1})
        return super().configure_train(server_round, arrays, copy, grid)

    def configure_evaluate(self, server_round, arrays, config, grid):
        config["batch-size"] = 1
        return super().configure_evaluate(server_round, arrays, config, grid)


def build_clipped_by_server(**sampling):
    return DifferentialPrivacyServerSideFixedClipping(FedAvg(**sampling), 0.1, 1.0, 2)


def build_clipped_by_clients(**sampling):
    return DifferentialPrivacyClientSideFixedClipping(FedAvg(**sampling), 0.1, 1.0, 2)


def build_held_client_clipping(**sampling):
    return hold(build_clipped_by_clients(**sampling))


def build_held_server_clipping(**sampling):
    return hold(build_clipped_by_server(**sampling))
