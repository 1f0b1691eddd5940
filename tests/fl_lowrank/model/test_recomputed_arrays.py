"""Whether training replaces what a client is sent is told by two turns."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from fl_lowrank.model.recomputed_arrays import find_recomputed_arrays

Model = dict[str, np.ndarray]


def watch(
    train: Callable[[int, Model], Model], start: Model, num_turns: int = 6
) -> list[set[str]]:
    """Train alone, with what a server would send back: a mean with other clients."""
    state: dict[str, torch.Tensor] = {}
    sent, found = start, []
    for turn in range(num_turns):
        trained = train(turn, sent)
        own, state = find_recomputed_arrays([*sent], sent, trained, state)
        found.append(own)
        sent = {n: mean(turn, x, trained[n]) for n, x in sent.items()}
    return found


def mean(turn: int, sent: np.ndarray, trained: np.ndarray) -> np.ndarray:
    """Average with three clients that have trained something else."""
    others = noise(1000 + turn, sent.shape, float(np.std(trained - sent)) / 2)
    return (0.75 * sent + 0.25 * trained + others).astype(sent.dtype)


def noise(turn: int, shape: tuple[int, ...], size: float = 1.0) -> np.ndarray:
    drawn = np.random.default_rng(turn).normal(size=shape) * size
    return drawn.astype(np.float32)


def test_weights_that_training_moves_follow() -> None:
    target = noise(100, (30, 20), 3.0)

    def train(turn: int, sent: Model) -> Model:
        w = sent["w"]
        return {"w": w - 0.2 * (w - target) + noise(turn, w.shape, 0.1)}

    assert watch(train, {"w": noise(0, (30, 20))}, 20) == [set()] * 20


def test_noisy_training_that_overshoots_follows() -> None:
    """As the last layer of a client that has few classes, with momentum."""
    target = noise(100, (30, 20))

    def train(turn: int, sent: Model) -> Model:
        w = sent["w"]
        return {"w": w - 1.5 * (w - target) + noise(turn, w.shape)}

    assert watch(train, {"w": noise(0, (30, 20))}, 12) == [set()] * 12


def test_a_layer_that_a_client_keeps_is_its_own() -> None:
    head = noise(100, (30, 20))

    def train(turn: int, sent: Model) -> Model:
        return {"head": head + noise(turn, head.shape, 0.01), "w": sent["w"] + 0.1}

    found = watch(train, {"head": 0 * head, "w": noise(0, (50,))})
    assert found[0] == set()  # nothing to compare with
    assert found[1:] == [{"head"}] * 5


def test_a_layer_is_its_own_whose_first_column_never_moves() -> None:
    """As weights of a pixel that is black in all images."""
    head = noise(100, (256, 784))

    def train(turn: int, sent: Model) -> Model:
        own = head + noise(turn, head.shape, 0.01)
        own[:, 0] = sent["head"][:, 0]
        return {"head": own}

    assert watch(train, {"head": 0 * head})[1:] == [{"head"}] * 5


def test_a_layer_is_its_own_however_little_the_model_moves() -> None:
    """Then all depends on small differences of large products."""
    state: dict[str, torch.Tensor] = {}
    for turn in range(2):
        head = noise(100, (30, 20)) + noise(turn, (30, 20), 1e-6)
        sent = noise(101, (30, 20)) + noise(turn + 2, (30, 20), 1e-4)
        own, state = find_recomputed_arrays(
            ["head"], {"head": sent}, {"head": head}, state
        )
    assert own == {"head"}


def test_a_layer_stays_its_own_while_nothing_moves() -> None:
    """As prototypes, of which only a few entries change at a time, or none."""
    head, state, found = noise(100, (32,)), dict[str, torch.Tensor](), []
    for turn in range(60):
        have_come = np.arange(32) < 4 * min(turn, 5)
        sent = {"head": np.where(have_come, noise(101, (32,)), np.float32(0))}
        own, state = find_recomputed_arrays(["head"], sent, {"head": head}, state)
        found.append(own)
    assert found[5:] == [{"head"}] * 55


def test_infinite_and_empty_arrays_do_no_harm() -> None:
    start = {"mask": np.full((4, 4), -np.inf, np.float32), "no": np.zeros((0, 3))}
    state: dict[str, torch.Tensor] = {}
    for _ in range(2):
        own, state = find_recomputed_arrays([*start], start, start, state)
        assert own == set()
    assert find_recomputed_arrays([], {}, {}, state) == (set(), {})
