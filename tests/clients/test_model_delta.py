"""How the arrays of a reply are encoded: the table in docs/lossless-arrays.md."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from clients.model_delta import compute_update
from fl_lowrank.errors import InputError
from fl_lowrank.flower.arrays import Model, layout_of_views, record_of_views
from fl_lowrank.model import ModelCodec
from fl_lowrank.model.encoding_policy import (
    TrainedArrays,
    validate_uplink_reconstruction,
)
from fl_lowrank.types import State
from fl_lowrank.wire.array_encoding import CODED, ArrayEncoding
from fl_lowrank.wire.requests import TRAIN, Request
from tests.fl_lowrank.model.test_recomputed_arrays import noise

ASKED = Request(
    *(TRAIN, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10, "*: topk(k=1)", "ef"),
    manifest=True,
    chooses=True,
)
Arrays = Mapping[str, NDArray[np.generic]]


def ways(
    sent: Arrays,
    trained: Arrays,
    request: Request = ASKED,
    state: State | None = None,
    beside: Arrays | None = None,
) -> dict[str, ArrayEncoding]:
    """Give the ways of all updates; ``beside`` is a second record, sent and trained."""
    found = []
    for arrays in (sent, trained):
        records = {"arrays": record_of_views(arrays)}
        if beside is not None:
            records["control"] = record_of_views(beside)
        found.append(Model(records, *found))
    if state is None:
        state = {}
    result, _ = compute_update(*found, request, state)
    state.update(result.findings)
    return result.encodings


W = noise(0, (30, 20))
ONES = np.ones((30, 20), np.float32)


@pytest.mark.parametrize(
    ("name", "sent", "trained", "expected"),
    [
        ("steps", np.arange(3), np.arange(3) + 1, None),
        ("mask", np.triu(-np.inf * ONES, 1), np.triu(-np.inf * ONES, 1), "exact"),
        ("w", W, noise(1, (30, 10)), "exact"),
        ("scaler.w", W, 0.9 * W, None),
        ("ruled", ONES, np.triu(ONES), "coded"),
        ("norm.running_var", W, 0.9 * W, None),
        ("sum", None, W, "exact"),
        ("w", ONES, np.triu(ONES), "exact"),
        ("w", W, np.where(abs(W) < 0.3, 0, W), "exact"),
        ("w", W, 0.9 * W, "coded"),
    ],
)
def test_the_first_rule_that_fits_decides(
    name: str,
    sent: NDArray[np.float32] | None,
    trained: NDArray[np.float32],
    expected: str | None,
) -> None:
    """None for arrays that travel exactly by the request."""
    request = replace(ASKED, codec="ruled: f16(); *: topk(k=1)", exact=("scaler.*",))
    before = {"other": W} if sent is None else {"other": W, name: sent}
    found = ways(before, {"other": 0.9 * W, name: trained}, request)
    assert found.pop("other") == CODED
    assert [way.mode for way in found.values()] == [expected] * bool(expected)


def test_statistics_that_a_rule_names_are_compressed() -> None:
    rules = "*running_var: f16(); *: topk(k=1)"
    for chosen in (True, False):
        request = replace(ASKED, codec=rules, rules=chosen)
        found = ways({"running_var": W}, {"running_var": 0.9 * W}, request)
        assert found == ({"running_var": ArrayEncoding("ruled")} if chosen else {})


def test_the_best_of_several_models_is_no_update() -> None:
    sent = {"a": W, "b": noise(1, W.shape)}
    trained = {"a": 1.01 * sent["b"], "b": 1.01 * sent["b"]}
    assert ways(sent, trained) == {"a": ArrayEncoding("exact", "other"), "b": CODED}


def test_control_variates_lose_nothing_while_they_are_zero() -> None:
    found = ways({"w": W}, {"w": 0.9 * W}, beside={"w": 0 * W, "b": ONES + W})
    assert found == {
        "w": CODED,
        "control/w": ArrayEncoding("lossless"),
        "control/b": CODED,
    }


def test_a_layer_that_the_client_replaces_travels_exactly_unless_it_diverges() -> None:
    state = State()
    for turn in range(3):
        found = ways({"head": noise(turn, W.shape)}, {"head": W}, state=state)
    assert found == {"head": ArrayEncoding("exact", "own")}
    with pytest.raises(InputError, match="'head' holds NaN"):
        ways({"head": noise(3, W.shape)}, {"head": np.nan * W}, state=state)


def test_changes_are_compressed_as_such_where_the_server_adds_them() -> None:
    for unweighed in (False, True):
        request = replace(ASKED, unweighed=unweighed)
        found = ways({"w": W}, {"w": noise(1, W.shape, 0.1)}, request)["w"]
        assert found == (
            ArrayEncoding("coded", "changes", True) if unweighed else CODED
        )


@pytest.mark.parametrize(
    ("name", "old", "new", "lost", "expected"),
    [
        (
            "variance",
            [1, 1],
            [0.1, 0.9],
            [0.3, 0],
            ArrayEncoding("lossless", "positive"),
        ),
        ("variance", [1, 1], [0.1, 0.9], [0.04, 0.2], None),  # however far it moves
        ("scale", [1, 1], [0.98, 1.03], [-0.02, 0.03], None),
        ("bias", [0, 0], [0.1, 0.2], [0.1, 0], None),
        ("clamped", [0, 1], [0, 0.1], [0.1, 0.3], None),
        ("weights", [1, 1], [-0.1, 0.9], [0.3, 0], None),
        ("ruled", [1, 1], [0.1, 0.9], [0.3, 0], ArrayEncoding("coded", "ruled")),
        ("ruled", [1, 1], [0.1, 0.9], [0.05, 0], None),
    ],
)
def test_what_arrives_decides_whether_positive_numbers_are_sent_again(
    name: str, old: list, new: list, lost: list, expected: ArrayEncoding | None
) -> None:
    before, after = ({name: np.array(x, np.float32)} for x in (old, new))
    arrays = TrainedArrays(
        layout_of_views(after), before, after, before, before.keys(), ()
    )
    codec = ModelCodec("ruled: f16(); *: topk(k=1)")
    found, notes = validate_uplink_reconstruction(
        arrays, {name: CODED}, codec, lambda _: after[name] - lost, lambda _: None
    )
    assert found == {name: expected or CODED}
    assert list(notes) == ["positive/variance"] * (found[name].why == "positive")


def test_an_array_that_was_harmed_loses_nothing_while_it_is_positive() -> None:
    positive = ArrayEncoding("lossless", "positive")
    for sent, expected in ((ONES, positive), (W, CODED)):
        state = {"positive/v": torch.zeros(1)}
        assert ways({"v": sent}, {"v": 0.9 * sent}, state=state) == {"v": expected}
