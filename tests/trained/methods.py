"""Federated methods, written once for both of Flower's APIs."""

from collections.abc import Callable, Iterable

import numpy as np

from tests.trained.tasks import Model, Task


def _combine(function: Callable[..., np.ndarray], *models: Model) -> Model:
    """Apply a function to corresponding arrays, and keep the first model's dtypes."""
    return [np.asarray(function(*x), x[0].dtype) for x in zip(*models, strict=True)]


def _average(models: Iterable[Model]) -> Model:
    return _combine(lambda *arrays: np.mean(arrays, 0), *models)


class Shared:
    """All clients train one model, which a strategy of Flower aggregates.

    A subclass aggregates by itself, in ``aggregate(model, replies by client)``.
    """

    def __init__(self, tasks: list[Task]) -> None:
        self.tasks = tasks

    def select_model(self, model: Model, client: int) -> Model:
        """Return what the server sends to a client, given the global model."""
        return model

    def train(self, received: Model, client: int, round_: int) -> Model:
        return self.tasks[client].train(received, round_)


class Deltas(Shared):
    """Clients return their change, and the server adds the mean to its model."""

    def train(self, received: Model, client: int, round_: int) -> Model:
        return _combine(np.subtract, super().train(received, client, round_), received)

    def aggregate(self, model: Model, replies: dict[int, Model]) -> Model:
        return _combine(np.add, model, _average(replies.values()))


class Personal(Shared):
    """The server keeps a model for each client, and pulls it towards the mean."""

    def __init__(self, tasks: list[Task]) -> None:
        super().__init__(tasks)
        self.models: dict[int, Model] = {}

    def select_model(self, model: Model, client: int) -> Model:
        return self.models.get(client, model)

    def aggregate(self, model: Model, replies: dict[int, Model]) -> Model:
        mean = _average(replies.values())
        for client, own in replies.items():
            self.models[client] = _combine(lambda x, m: x + 0.2 * (m - x), own, mean)
        return mean


class Submodels(Shared):
    """Each client trains the first units of the hidden layers, as in HeteroFL."""

    def select_model(self, model: Model, client: int) -> Model:
        fraction = (1.0, 0.75, 0.5)[client % 3]
        hidden = [int(fraction * len(bias)) for bias in model[1:-1:2]]
        widths = [None, *hidden, None]
        submodel = []
        for layer in range(len(model) // 2):
            weight, bias = model[2 * layer : 2 * layer + 2]
            columns, rows = widths[layer : layer + 2]
            submodel += [weight[:rows, :columns].copy(), bias[:rows]]
        return submodel

    def aggregate(self, model: Model, replies: dict[int, Model]) -> Model:
        def average_parts(old: np.ndarray, *parts: np.ndarray) -> np.ndarray:
            change, counts = np.zeros((2, *old.shape))
            for part in parts:
                corner = tuple(map(slice, part.shape))
                change[corner] += part - old[corner]
                counts[corner] += 1
            return old + change / counts.clip(1)

        return _combine(average_parts, model, *replies.values())


class Scaffold(Shared):
    """SCAFFOLD, whose control variates follow the model's arrays in each message.

    The server sends its variate, and a client returns the change of its own.
    """

    def __init__(self, tasks: list[Task]) -> None:
        super().__init__(tasks)
        self.control = _combine(np.zeros_like, tasks[0].initial)
        self.client_controls = [self.control] * len(tasks)

    def select_model(self, model: Model, client: int) -> Model:
        return model + self.control

    def train(self, received: Model, client: int, round_: int) -> Model:
        task = self.tasks[client]
        own = self.client_controls[client]
        start = received[: len(own)]
        control = received[len(own) :]
        trained = task.train(start, round_, _combine(np.subtract, control, own))
        length = task.num_steps * task.rate
        change = _combine(lambda x, y, c: (x - y) / length - c, start, trained, control)
        self.client_controls[client] = _combine(np.add, own, change)
        return trained + change

    def aggregate(self, model: Model, replies: dict[int, Model]) -> Model:
        mean = _average(replies.values())
        share = len(replies) / len(self.tasks)
        change = mean[len(model) :]
        self.control = _combine(lambda c, d: c + share * d, self.control, change)
        return mean[: len(model)]
