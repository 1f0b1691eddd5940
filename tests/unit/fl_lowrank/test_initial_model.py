"""`build_initial_model` gives equal weights, and leaves the app's randomness alone."""

import random

import numpy as np
import pytest
import torch

from fl_lowrank import build_initial_model
from fl_lowrank.errors import SettingError
from fl_lowrank.initial_model import restore_generators

numpy_random = np.random  # apps use its legacy generator


def draw():
    return random.random(), numpy_random.rand(), float(torch.rand(()))


def start_client(seed, *, builds):
    """Return a client's model, if it builds one, and its later draws."""
    with restore_generators():
        random.seed(seed)
        numpy_random.seed(seed)
        torch.default_generator.manual_seed(seed)
        return build_initial_model(draw) if builds else None, draw()


def test_clients_build_equal_models_but_keep_their_own_draws():
    (first, a), (second, b) = (start_client(seed, builds=True) for seed in (1, 2))
    assert first == second != build_initial_model(draw, seed=1)
    assert all(x != y for x, y in zip(a, b, strict=True))
    assert a == start_client(1, builds=False)[1]


def test_the_generators_are_restored_after_an_error():
    def fail():
        raise ValueError(draw())

    before = torch.get_rng_state()
    with pytest.raises(ValueError, match=r"0\."):
        build_initial_model(fail)
    assert torch.equal(torch.get_rng_state(), before)


def test_no_seeding_of_a_gpu_stays_queued(monkeypatch):
    """Until CUDA is initialized, PyTorch queues what `torch.manual_seed` asks for."""
    queue = type(torch.cuda._lazy_seed_tracker)()
    monkeypatch.setattr(torch.cuda, "_lazy_seed_tracker", queue)
    build_initial_model(lambda: torch.nn.Linear(2, 2))
    assert not any(queue.get_calls())
    if not torch.cuda.is_initialized():
        torch.cuda.manual_seed_all(0)
        assert any(queue.get_calls())


def test_the_model_is_built_on_the_cpu():
    with torch.device("meta"):
        assert build_initial_model(lambda: torch.nn.Linear(2, 2)).weight.is_cpu


def test_a_model_in_place_of_its_constructor_is_refused():
    with pytest.raises(SettingError, match="found an instance of Linear"):
        build_initial_model(torch.nn.Linear(2, 2))


def test_a_constructor_that_draws_noise_does_not_seed_the_generator_of_keras(
    monkeypatch,
):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    keras = pytest.importorskip("keras")

    def draw_as_a_new_client(seed):
        keras.backend.clear_session(free_memory=False)
        random.seed(seed)
        build_initial_model(lambda: keras.random.normal((1,)))
        return keras.random.normal((3,)).tolist()

    assert draw_as_a_new_client(1) != draw_as_a_new_client(2)
