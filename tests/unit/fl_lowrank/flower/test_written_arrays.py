"""Tests that arrays read and written in place have the same bytes as Flower's."""

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord

from fl_lowrank.flower.conversions import (
    build_array,
    layout_of_views,
    match_order_and_dtypes,
    record_of_views,
    views_of,
)

SHAPES = [(), (0,), (1,), (7,), (3, 0, 2), (5, 4), (2, 3, 4)]
DTYPES = ["float16", "float32", "float64", "int64", "uint8"]


def random_array(shape: tuple[int, ...], dtype: str) -> np.ndarray:
    values = np.random.default_rng(0).normal(size=shape) * 10 + 50
    return np.asarray(values).astype(dtype)


@pytest.mark.parametrize("dtype", DTYPES)
def test_array_built_from_slices_matches_flower(dtype: str) -> None:
    for shape in SHAPES:
        values = random_array(shape, dtype)
        like, wide = Array(values), torch.from_numpy(values.astype(np.float64))
        built = build_array(torch.split(wide.reshape(-1), 3), like.dtype, shape)
        assert built == like
        assert built.data == like.data
        assert built.numpy().shape == shape


@pytest.mark.parametrize("dtype", [*DTYPES, "bool", "complex64"])
def test_record_of_views_matches_flower(dtype: str) -> None:
    views = {str(shape): random_array(shape, dtype) for shape in SHAPES}
    views["strided"] = np.ascontiguousarray(random_array((6, 4), dtype).T).T[::2]
    built = record_of_views(views)
    assert built == ArrayRecord({n: Array(x.copy("C")) for n, x in views.items()})
    assert built["strided"].numpy().tolist() == views["strided"].tolist()


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("order", ["C", "F"])
def test_entries_are_read_in_row_major_order(dtype: str, order: str) -> None:
    for shape in SHAPES:
        values = random_array(shape, dtype)
        array = Array(np.asarray(values, order=order))
        entries = views_of({"a": array})["a"].reshape(-1)
        assert entries.dtype == values.dtype
        assert np.array_equal(entries, values.reshape(-1))


def test_large_arrays_are_not_copied() -> None:
    array = Array(random_array((300, 400), "float32"))
    entries = views_of({"a": array})["a"].reshape(-1)
    assert np.shares_memory(entries, np.frombuffer(array.data, np.uint8))
    assert not entries.flags.writeable


def test_overflow_becomes_infinite_without_a_warning() -> None:
    values = torch.tensor([1e300, -1e300], dtype=torch.float64)
    built = build_array([values], "float32", [2])
    assert built.numpy().tolist() == [np.inf, -np.inf]


def test_record_is_converted_only_if_its_dtypes_differ() -> None:
    like = ArrayRecord(
        {
            "w": Array(random_array((3,), "float32")),
            "n": Array(random_array((), "int64")),
        }
    )
    same = ArrayRecord({"n": like["n"], "w": like["w"]})
    passed = match_order_and_dtypes(same, like)
    assert list(passed) == ["w", "n"]
    assert passed["w"].data is like["w"].data
    wide = ArrayRecord({k: Array(np.asarray(a.numpy() + 0.5)) for k, a in like.items()})
    found = match_order_and_dtypes(wide, like)
    assert {k: a.dtype for k, a in found.items()} == {"w": "float32", "n": "float64"}
    assert found["n"].numpy() == like["n"].numpy() + 0.5
    mean = ArrayRecord({"n": Array(like["n"].numpy().astype(np.float64))})
    assert match_order_and_dtypes(mean, like)["n"].data == like["n"].data


def test_layout_is_derived_from_a_record() -> None:
    record = ArrayRecord({"w": Array(random_array((2, 3), "float16"))})
    (layout,) = layout_of_views(views_of(record)).values()
    assert (layout.shape, layout.dtype) == ((2, 3), torch.float16)
