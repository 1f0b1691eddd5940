"""The local driver of decentralized training: equivalences, the mean and the bytes."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from simulations.data import Dataset, load_dataset
from simulations.decentralised.driver import LocalTraining
from simulations.decentralised.rates import learning_rate
from simulations.decentralised.samples import Batches, assign_samples
from simulations.decentralised.settings import DecentralisedSettings
from simulations.errors import SimulationError
from simulations.models import MODELS


@dataclass(frozen=True)
class Tanh:
    """A smooth network, which does not amplify rounding errors."""

    needs_images = False

    def build(self, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        size = torch.Size(input_shape).numel()
        return nn.Sequential(
            nn.Flatten(), nn.Linear(size, 32), nn.Tanh(), nn.Linear(32, num_classes)
        )


@pytest.fixture(autouse=True)
def _with_tanh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MODELS, "tanh", Tanh())


def settings(**changes: Any) -> DecentralisedSettings:
    common: Mapping[str, Any] = {
        "model": "logistic",
        "topology": "complete:4",
        "weights": "max_degree",
        "batch_size": 8,
        "momentum": 0.0,
        "lr": 0.1,
        "warmup_epochs": 0,
        "device": "cpu",
    }
    return DecentralisedSettings(**{**common, **changes})


class Union:
    """Gives one model the concatenated batches of four clients."""

    def __init__(self, batches: Batches) -> None:
        self.batches = batches

    def draw(self, client: int, number: int) -> Tensor:
        assert client == 0
        return torch.cat([self.batches.draw(i, number) for i in range(4)])


def distance_to_one_model(many: LocalTraining, num_steps: int = 50) -> float:
    """Return the largest distance to a single model with four times the batch size."""
    given = many.settings
    one = replace(given, topology="complete:1", batch_size=4 * given.batch_size)
    alone = LocalTraining(replace(one, mix_every=1), many.samples.data)
    alone.samples.batches = Union(many.samples.batches)  # type: ignore[assignment]
    start = alone.clients.parameters.clone()
    for _ in range(num_steps):
        many.step()
        alone.step()
    found = alone.clients.parameters
    assert float((found - start).norm()) > 0.02 * float(start.norm())  # it has moved
    return float((many.clients.parameters - found).norm(dim=1).max() / found.norm())


@pytest.mark.parametrize("model", ["logistic", "tanh"])
def test_complete_graph_equals_one_model_with_a_large_batch(model: str) -> None:
    assert distance_to_one_model(LocalTraining(settings(model=model))) <= 1e-6


@pytest.mark.parametrize("model", ["logistic", "tanh"])
def test_mixing_every_second_step_differs_from_one_model(model: str) -> None:
    """The last mixing is at step 48, so the clients differ after step 49."""
    assert (
        distance_to_one_model(LocalTraining(settings(model=model, mix_every=2))) > 1e-3
    )


def images(num_samples: int) -> Dataset:
    generator = torch.Generator().manual_seed(0)
    y = torch.arange(num_samples) % 10
    centres = torch.randn(10, 1, 28, 28, generator=generator)
    x = centres[y] + torch.randn(num_samples, 1, 28, 28, generator=generator)
    return Dataset(x, y, x[:10], y[:10], 10)


def test_a_complete_graph_equals_one_convolutional_model_in_float64() -> None:
    many = LocalTraining(
        settings(model="cnn", precision="float64", batch_size=2, lr=0.02), images(400)
    )
    assert many.clients.parameters.shape == (4, 1_474_550)
    assert distance_to_one_model(many) <= 1e-6


ALGORITHMS: dict[str, dict[str, Any]] = {
    "consensus": {},
    "every third step": {"mix_every": 3},
    "unbalanced": {"train_periods": "1,1,2,2", "mix_periods": "1,1,2,2"},
    "gossip": {"method": "gossip", "gossip_edges": 4},
    "matching": {"method": "gossip", "gossip_draw": "matching"},
    "compressed": {"compressor": "flat(inner=randk(fraction=0.3))", "gamma": 0.2},
}


def drift(num_steps: int, changes: Mapping[str, Any], *, pulled: bool) -> float:
    """Return the relative change of the mean model that training does not explain.

    Training is SGD or, if ``pulled``, a step of 20% towards each client's own target.
    """
    training = LocalTraining(settings(topology="cycle:4", **changes))
    clients = training.clients
    start = clients.parameters.double()
    mean, before = start.mean(dim=0), start
    targets = clients.parameters + torch.randn(
        clients.parameters.shape, generator=torch.Generator().manual_seed(1)
    )
    train = clients.train

    def train_and_track_mean(batches: Any, lr: float) -> float:
        nonlocal mean
        loss = 0.0
        if pulled:
            for i, _, _ in batches:
                clients.parameters[i] -= 0.2 * (clients.parameters[i] - targets[i])
        else:
            loss = train(batches, lr)
        mean = mean + (clients.parameters.double() - before).mean(dim=0)
        return loss

    clients.train = train_and_track_mean  # type: ignore[method-assign]
    for _ in range(num_steps):
        before = clients.parameters.double()
        training.step()
    assert float((clients.parameters.std(dim=0)).max()) > 0
    assert float((mean - start[0]).norm()) > 0.1 * float(start[0].norm())
    return float((clients.parameters.double().mean(dim=0) - mean).norm() / mean.norm())


#: After any number of steps, the models are off by at most half a float32 ulp.
_ROUNDING_ERROR = 6e-8


@pytest.mark.parametrize("pulled", [False, True])
@pytest.mark.parametrize("name", ALGORITHMS)
def test_mixing_does_not_move_the_mean(name: str, pulled: bool) -> None:
    assert drift(100, ALGORITHMS[name], pulled=pulled) < _ROUNDING_ERROR


@pytest.mark.parametrize("name", ["consensus", "gossip"])
def test_two_thousand_mixing_steps_preserve_the_mean(name: str) -> None:
    found = drift(2000, ALGORITHMS[name], pulled=True)
    print(f"the mean has moved by {found:.2g} of its norm")
    assert found < _ROUNDING_ERROR


@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_algorithm_learns(name: str) -> None:
    training = LocalTraining(settings(topology="cycle:4", lr=0.3, **ALGORITHMS[name]))
    for _ in range(60):
        training.step()
    found = training.measure()
    assert min(found["accuracy_agents"]) > 0.8
    assert found["accuracy_of_mean"] > 0.85
    assert 0 < found["consensus_distance"] < 0.5
    assert found["accuracy"] == pytest.approx(sum(found["accuracy_agents"]) / 4)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_runs_are_reproducible(name: str) -> None:
    first, again = (
        LocalTraining(settings(topology="cycle:4", **ALGORITHMS[name]))
        for _ in range(2)
    )
    for training in (first, again):
        for _ in range(6):
            training.step()
    assert torch.equal(first.clients.parameters, again.clients.parameters)
    assert torch.equal(first.bytes, again.bytes)


def test_negative_weights_converge() -> None:
    """The fastest mixing weights of this graph include negative ones."""
    training = LocalTraining(
        settings(topology="random:12,26,22", weights="fastest", batch_size=4)
    )
    assert float(training.mixer.mixing.weights.min()) < -0.1
    for _ in range(60):
        training.step()
    together = training.measure()
    assert together["accuracy"] > 0.85
    assert together["consensus_distance"] < 0.1


def test_local_step_equals_torch_sgd() -> None:
    """Covers both implementations: vectorized with vmap, and sequential."""
    for model, steps in (("tanh", 5), ("digits-cnn", 3)):
        training = LocalTraining(
            settings(model=model, topology="complete:1", momentum=0.9)
        )
        clients, data = training.clients, training.samples.data
        oracle = MODELS[model].build(data.sample_shape, 10)
        values = torch.split(
            clients.parameters[0], [p.numel() for p in oracle.parameters()]
        )
        with torch.no_grad():
            for p, value in zip(oracle.parameters(), values, strict=True):
                p.copy_(value.view(p.shape))
        optimizer = torch.optim.SGD(oracle.parameters(), lr=0.1, momentum=0.9)
        for number in range(steps):
            batch = training.samples.batches.draw(0, number)
            optimizer.zero_grad()
            logits = oracle(data.train_x[batch])
            nn.functional.cross_entropy(logits, data.train_y[batch]).backward()
            optimizer.step()
            training.step()
        expected = torch.cat([p.detach().reshape(-1) for p in oracle.parameters()])
        torch.testing.assert_close(
            clients.parameters[0], expected, rtol=1e-4, atol=1e-6
        )


def test_counted_bytes_match_the_messages() -> None:
    plain = LocalTraining(settings(topology="cycle:4", mix_every=2))
    packed = LocalTraining(
        settings(topology="cycle:4", compressor="topk(fraction=0.1)", gamma=0.2)
    )
    gossip = LocalTraining(
        settings(topology="cycle:4", method="gossip", gossip_edges=3)
    )
    for training in (plain, packed, gossip):
        for _ in range(4):
            training.step()
    message = plain.mixer.message_bytes
    assert 650 * 4 < message < 650 * 4 + 40
    assert plain.messages.tolist() == [4] * 4  # steps 0 and 2, both directions
    assert plain.bytes.tolist() == [4 * message] * 4
    assert packed.messages.tolist() == [8] * 4
    assert 0 < int(packed.bytes.max()) < 8 * message / 5
    assert int(gossip.messages.sum()) == 2 * 3 * 4
    assert torch.equal(gossip.bytes, gossip.messages * message)
    assert packed.measure()["bytes_uncompressed"] == 32 * message


def test_statistics_are_mixed_and_stay_positive() -> None:
    """Negative mixing weights must not make a variance negative."""
    training = LocalTraining(
        settings(
            model="digits-cnn-bn",
            topology="random:12,26,22",
            weights="fastest",
            batch_size=4,
        )
    )
    clients = training.clients
    training.step()
    first = clients.statistics.clone()
    assert first.shape == (12, 96)
    for _ in range(3):
        training.mixer.mix(0)
    spread = clients.statistics.std(dim=0).norm()
    assert float(spread) < 0.7 * float(first.std(dim=0).norm())
    torch.testing.assert_close(clients.statistics.mean(dim=0), first.mean(dim=0))
    variances = torch.cat(
        [clients.statistics[:, 16:32], clients.statistics[:, 64:]], dim=1
    )
    assert float(variances.min()) > 0


def test_statistics_can_be_recomputed() -> None:
    accuracies = {}
    for choice in ("mixed", "recomputed"):
        training = LocalTraining(
            settings(
                model="digits-cnn-bn",
                topology="cycle:4",
                statistics=choice,
                weights="metropolis",
            )
        )
        for _ in range(25):
            training.step()
        clients = training.clients
        accuracies[choice] = training.measure()["accuracy"]
    assert accuracies["mixed"] != accuracies["recomputed"] > 0.8
    x = training.samples.data.train_x[:512]
    found = clients.recomputed(clients.parameters[0], x)
    convolved = clients.load(clients.parameters[0], found)[0](x)
    expected = convolved.mean(dim=(0, 2, 3))
    torch.testing.assert_close(found[:16], expected, rtol=1e-4, atol=1e-4)


def test_shares_are_disjoint_and_proportional_to_speed() -> None:
    shares = assign_samples(1201, [1, 1, 2, 4], seed=3)
    assert sorted(torch.cat(shares).tolist()) == list(range(1201))
    assert [len(share) for share in shares] == [437, 436, 219, 109]
    again = assign_samples(1201, [1, 1, 2, 4], seed=3)
    assert all(torch.equal(a, b) for a, b in zip(shares, again, strict=True))
    training = LocalTraining(settings(topology="cycle:4", train_periods="1,2"))
    sizes = [len(share) for share in training.samples.shares]
    # In one epoch, each client passes over its samples once.
    passes = [
        training.samples.steps_per_epoch / period * 8 / size
        for period, size in zip(training.samples.periods, sizes, strict=True)
    ]
    assert all(0.95 < passed <= 1.0 for passed in passes)


def test_batches_are_reshuffled_in_each_pass() -> None:
    batches = Batches([torch.arange(10), torch.arange(10, 25)], 4, seed=0)
    passes = torch.cat([batches.draw(0, number) for number in range(5)])
    assert sorted(passes[:10].tolist()) == sorted(passes[10:].tolist())
    assert passes[:10].tolist() != passes[10:].tolist()
    assert torch.equal(batches.draw(0, 1), passes[4:8])  # random access
    assert batches.draw(1, 0).min() >= 10
    with pytest.raises(SimulationError, match="a client has only 3 samples"):
        Batches([torch.arange(3)], 4, seed=0)


def test_learning_rate_is_scaled_warmed_up_and_decayed() -> None:
    given = settings(
        lr=0.2, lr_scaling="linear", warmup_epochs=2, epochs=10, milestones="0.5,0.75"
    )
    rates = [learning_rate(given, step, 10, 4) for step in range(100)]
    assert rates[0] == pytest.approx(0.8 / 20)
    assert rates[9] == pytest.approx(0.4)
    assert rates[19:50] == pytest.approx([0.8] * 31)
    assert rates[50:75] == pytest.approx([0.08] * 25)
    assert rates[75:] == pytest.approx([0.008] * 25)


def test_data_on_the_cpu_are_not_copied() -> None:
    data = load_dataset("digits", 0)
    used = LocalTraining(settings()).samples.data
    assert used.train_x.data_ptr() == data.train_x.data_ptr()


@pytest.mark.gpu
@pytest.mark.parametrize(
    "task", [{}, {"model": "digits-cnn-bn", "precision": "float64"}], ids=str
)
def test_gpu_and_cpu_training_agree(task: dict[str, Any]) -> None:
    for name, changes in ALGORITHMS.items():
        found = []
        for device in ("cpu", "cuda"):
            options = {"topology": "cycle:4", "device": device, **task, **changes}
            training = LocalTraining(settings(**options))
            for _ in range(20):
                training.step()
            found.append(training.clients.parameters.cpu())
        torch.testing.assert_close(*found, rtol=1e-3, atol=1e-4, msg=name)
