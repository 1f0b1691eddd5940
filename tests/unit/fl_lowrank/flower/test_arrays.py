"""Tests for zero-copy views of Flower arrays, including non-numeric ones."""

from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray

from fl_lowrank.clients.model_delta import weighted_update
from fl_lowrank.errors import InputError
from fl_lowrank.flower.conversions import (
    check_readable,
    layout_of_views,
    record_of_views,
    record_to_tensors,
    views_of,
)
from fl_lowrank.plan.values import OPAQUE_MAGIC
from fl_lowrank.wire.payloads import TensorLayout

VALID = Array(np.arange(4.0))


def view_of(array: Array) -> NDArray[Any]:
    return views_of(ArrayRecord({"a": array}))["a"]


@pytest.mark.parametrize(
    "values",
    [
        np.arange(6, dtype=np.float32).reshape(2, 3),
        np.asfortranarray(np.arange(6.0).reshape(2, 3)),
        np.asarray(np.float16(3)),
        np.zeros((3, 0)),
        np.array([True, False]),
    ],
)
def test_views_match_flowers_deserialization(values: NDArray[Any]) -> None:
    array = Array(values)
    found = view_of(array)
    assert found.dtype == values.dtype
    assert np.array_equal(found, array.numpy())
    copied = record_to_tensors(ArrayRecord({"a": array}))["a"]
    assert np.array_equal(copied.numpy(), values)
    assert copied.is_contiguous()
    assert layout_of_views({"a": found}) == {
        "a": TensorLayout(values.shape, copied.dtype)
    }


def test_views_are_zero_copy_and_read_only() -> None:
    found = view_of(VALID)
    assert np.shares_memory(found, np.frombuffer(VALID.data, np.uint8))
    with pytest.raises(ValueError, match="read-only"):
        found[0] = 1.0
    record_to_tensors(ArrayRecord({"a": VALID}))["a"][0] = 1.0
    assert found[0] == 0.0


@pytest.mark.parametrize(
    "array",
    [
        Array(np.zeros(2, ">f4")),
        Array(np.zeros(2, "datetime64[s]")),
        Array(np.array(["w1", "ü\n"])),
        Array(np.array([""])),
        Array("float64", (4,), "another", VALID.data),
        Array("", (), "bytes", b""),
    ],
)
def test_non_numeric_arrays_are_wrapped_and_restored(array: Array) -> None:
    assert record_of_views({"a": view_of(array)})["a"] == array
    with pytest.raises(InputError, match="array 'a' cannot be read as a PyTorch"):
        record_to_tensors(ArrayRecord({"a": array}))


@pytest.mark.parametrize("header", [b"", b"[1, 2]", b'["f4", 7, "x"]', b"[" * 3000])
def test_a_forged_wrapper_stays_an_array_of_bytes(header: bytes) -> None:
    forged = np.frombuffer(OPAQUE_MAGIC + header + b"\ndata", np.uint8)
    assert record_of_views({"a": forged})["a"] == Array(forged)


@pytest.mark.parametrize(
    "array",
    [
        Array("float64", (4,), "numpy.ndarray", data)
        for data in (
            b"",
            bytes(32),
            VALID.data[:20],
            VALID.data[:-3],
            VALID.data + bytes(8),
            VALID.data.replace(b"}", b" "),
        )
    ],
)
def test_unreadable_bytes_pass_except_in_reply_to_numbers(array: Array) -> None:
    views = {"a": view_of(array)}
    assert record_of_views(views)["a"].data == array.data
    check_readable(views, views)
    with pytest.raises(InputError, match="array 'a' cannot be read") as caught:
        check_readable({"a": view_of(VALID)}, views)
    assert "pickle" not in str(caught.value)


def test_update_is_computed_in_the_dtype_of_the_layout() -> None:
    before = {"a": np.float16([[1.0, 2.0]]), "b": np.asarray(2.0)}
    after = {"a": np.float16([[1.001, 5.0]]), "b": np.asarray(2.5)}
    layout = {
        "a": TensorLayout((1, 2), torch.float32),
        "b": TensorLayout((), torch.float64),
    }
    found = weighted_update(before, after, layout, 3.0)
    step = float(after["a"][0, 0]) - 1.0
    assert torch.equal(found["a"], torch.tensor([[step, 3.0]]) * 3.0)
    assert torch.equal(found["b"], torch.tensor(1.5, dtype=torch.float64))
