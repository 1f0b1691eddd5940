"""The app's settings of PyTorch and NumPy do not affect the library, or vice versa."""

import random
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import fl_lowrank as fll
from fl_lowrank.clients import CompressionMod
from fl_lowrank.downlink.delta import apply_delta
from fl_lowrank.runtime.default_device import cpu_by_default, device_of_app
from fl_lowrank.strategies import Compressed
from fl_lowrank.wire.payloads import layout_of
from tests.conversations.listening import record_transcript
from tests.conversations.trainings import TRAININGS
from tests.support.instances import INSTANCES
from tests.support.small_runs import quadratic_app, train

DRAWS = fll.rng.stream(6)
X = DRAWS.normal(48, 2) @ DRAWS.child(1).normal(2, 40) + DRAWS.normal(48, 40) / 64


@contextmanager
def use_unusual_settings() -> Iterator[None]:
    """Change the settings at once; tensors on "meta" have no data, and fail if read."""
    torch.set_default_dtype(torch.float64)
    torch.set_deterministic_debug_mode("error")
    torch.set_flush_denormal(True)
    try:
        with (
            torch.device("meta"),
            torch.autocast("cpu"),
            torch.inference_mode(),
            np.errstate(all="raise"),
        ):
            yield
    finally:
        torch.set_deterministic_debug_mode("default")
        torch.set_flush_denormal(False)
        torch.set_default_dtype(torch.float32)


def read_settings() -> tuple[object, ...]:
    return (
        torch.empty(0).device.type,
        torch.is_autocast_enabled("cpu"),
        torch.is_inference_mode_enabled(),
        torch.is_grad_enabled(),
        torch.get_num_threads(),
        sys.float_info.min / 2.0 == 0.0,
        *np.geterr().values(),
    )


def read_generators() -> tuple[object, ...]:
    _, key, *position = np.random.get_state()  # noqa: NPY002 - the app's generator
    return random.getstate(), key.tobytes(), position, torch.get_rng_state().tolist()


@pytest.mark.parametrize(
    "compressor", {type(c): c for c in INSTANCES}.values(), ids=str
)
def test_settings_do_not_change_a_compressor(compressor: fll.Compressor) -> None:
    def compress() -> list[bytes]:
        x = X.clone()
        payload, state = compressor.encode(x, compressor.init(x.shape), DRAWS)
        data, total = fll.pack(payload), torch.zeros_like(x)
        fll.accumulate([fll.unpack(data)], [0.5], total)
        codec, update = fll.ModelCodec(compressor), {"w": x}
        model, _ = codec.encode(update, codec.init(layout_of(update)), DRAWS)
        decoded = codec.decode(model, layout_of(update))["w"]
        assert not any(t.is_inference() for t in state.values())
        tensors = fll.decode(fll.unpack(data)), total, decoded, *state.values()
        return [data, model, *(t.numpy().tobytes() for t in tensors)]

    generators = read_generators()
    with use_unusual_settings():
        found = compress()
    assert found == compress()
    assert read_generators() == generators


@pytest.mark.parametrize("name", ["default-grid", "default-shards", "consensus"])
def test_settings_do_not_change_a_run(name: str) -> None:
    with use_unusual_settings():
        found = record_transcript(TRAININGS[name])
    assert found == record_transcript(TRAININGS[name])


@pytest.mark.parametrize(("still_flushes", "step"), [(True, 1e-40), (False, 1.0)])
def test_a_client_that_flushes_subnormals_holds_the_same_reference(
    still_flushes: bool, step: float
) -> None:
    """The array is large enough for PyTorch to share it among its threads."""
    reference = {"w": torch.full((300_000,), 1e-40)}
    layout = layout_of(reference)
    codec = fll.ModelCodec(fll.Waterfill(step=step))
    data, _ = codec.encode({"w": step * DRAWS.normal(300_000)}, {}, DRAWS)

    def receive() -> torch.Tensor:
        torch.set_flush_denormal(True)
        torch.set_num_threads(2)
        try:
            reference["w"].square()  # starts the workers, which inherit the mode
            torch.set_flush_denormal(still_flushes)
            found = apply_delta(reference, data, layout)["w"]
            assert torch.get_num_threads() == 2
            return found
        finally:
            torch.set_num_threads(1)

    with ThreadPoolExecutor(1) as client:
        found = client.submit(receive).result()
    assert torch.equal(found, reference["w"] + codec.decode(data, layout)["w"])


def test_code_of_the_app_sees_its_own_settings() -> None:
    seen = {}

    class Observing(FedAvg):
        def configure_train(self, *args):
            seen["configure"] = read_settings()
            yield from super().configure_train(*args)

        def aggregate_train(self, *args):
            seen["aggregate"] = read_settings()
            return super().aggregate_train(*args)

    def observe(name):
        def mod(message, context, call_next):
            seen.setdefault(name, read_settings())
            return call_next(message, context)

        return mod

    app = quadratic_app([observe("outer mod"), CompressionMod(), observe("inner mod")])
    with use_unusual_settings():
        expected = read_settings()
        train(
            Compressed(Observing(), seed=0),
            app,
            evaluate_fn=lambda *_: seen.update(evaluate=read_settings()),
        )
        assert read_settings() == expected
    names = "configure", "aggregate", "outer mod", "inner mod", "evaluate"
    assert seen == dict.fromkeys(names, expected)


def test_settings_that_a_callback_changes_stay_changed() -> None:
    with np.errstate(over="warn"), torch.enable_grad():
        with cpu_by_default():
            with device_of_app():
                np.seterr(over="raise")
                torch.set_grad_enabled(False)
            assert np.geterr()["over"] == "ignore"
        assert np.geterr()["over"] == "raise"
        assert not torch.is_grad_enabled()
