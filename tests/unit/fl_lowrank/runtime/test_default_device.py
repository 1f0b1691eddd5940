"""Tests that an app's default device applies only to the app's own code."""

from collections.abc import Iterator
from contextlib import suppress

import numpy as np
import pytest
import torch

from fl_lowrank import ModelCodec, rng
from fl_lowrank.runtime.default_device import cpu_by_default, device_of_app
from fl_lowrank.wire.payloads import layout_of
from tests.support.front_ends import FRONT_ENDS, draw_model, run_front_end
from tests.support.instances import INSTANCES


def default_device() -> str:
    return torch.empty(0).device.type


@pytest.fixture(autouse=True)
def _meta_by_default() -> Iterator[None]:
    torch.set_default_device("meta")
    yield
    torch.set_default_device(None)
    torch.set_default_dtype(torch.float32)


def test_library_and_app_have_separate_default_devices() -> None:
    with cpu_by_default():
        assert default_device() == "cpu"
        with device_of_app(), cpu_by_default():
            assert default_device() == "cpu"
        with device_of_app():
            assert default_device() == "meta"
        assert default_device() == "cpu"
    assert default_device() == "meta"


def test_callback_may_change_the_default_device() -> None:
    torch.set_default_device(None)
    with cpu_by_default():
        with suppress(KeyError), device_of_app():
            torch.set_default_device("meta")
            raise KeyError
        assert default_device() == "cpu"
    assert default_device() == "meta"


def test_device_context_of_the_app_is_restored() -> None:
    torch.set_default_device(None)
    with torch.device("meta"):
        with cpu_by_default():
            assert default_device() == "cpu"
        assert default_device() == "meta"
    assert default_device() == "cpu"


@pytest.mark.parametrize("downlink", ["auto", None])
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_default_device_and_dtype_do_not_change_a_run(front_end, downlink) -> None:
    def train() -> np.ndarray:
        model = draw_model((96, 64))
        (final,) = run_front_end(front_end, model, downlink=downlink, seed=0).final
        return final

    torch.set_default_dtype(torch.bfloat16)
    chosen = train()
    torch.set_default_device(None)
    torch.set_default_dtype(torch.float32)
    np.testing.assert_allclose(chosen, train(), atol=1e-6)


def test_default_device_and_dtype_do_not_change_the_bytes() -> None:
    draws = rng.stream(6)
    update = {"w": draws.normal(30, 20), "b": draws.child(1).normal(30)}

    def messages() -> Iterator[bytes]:
        for compressor in {type(c): c for c in INSTANCES}.values():
            codec = ModelCodec(compressor)
            data, state = codec.encode(update, {}, draws)
            assert all(x.dtype != torch.bfloat16 for x in state.values())
            decoded = codec.decode(data, layout_of(update))
            yield data + b"".join(x.numpy().tobytes() for x in decoded.values())

    torch.set_default_dtype(torch.bfloat16)
    chosen = list(messages())
    torch.set_default_device(None)
    torch.set_default_dtype(torch.float32)
    assert chosen == list(messages())
