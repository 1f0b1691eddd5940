"""Tests for the manifest of a reply: round trips, compatibility and validation."""

import json
import random
import zlib
from dataclasses import replace

import pytest
import torch

from fl_lowrank.errors import WireError
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason
from fl_lowrank.wire.manifest import Manifest, Record
from fl_lowrank.wire.payloads import TensorLayout
from fl_lowrank.wire.requests import Reply

VECTOR = TensorLayout((3,), torch.float32)
FULL = Manifest(
    records=(Record("arrays", ("w", "b")), Record("controls", ("w",), "controls/")),
    new={"controls/w": VECTOR},
    unchanged=frozenset({"b"}),
    plans={
        "controls/w": ArrayPlan(Mode.COMPRESSED, Reason.DELTA),
        "covariance": ArrayPlan(Mode.LOSSLESS, Reason.SYMMETRIC, "covariance"),
        "head": ArrayPlan(Mode.EXACT, Reason.RECOMPUTED),
        "centroids": ArrayPlan(Mode.LOSSLESS, Reason.RECOMPUTED, "centroids"),
        "mask": ArrayPlan(Mode.EXACT, Reason.FEW_VALUES),
        "regressor": ArrayPlan(Mode.RELATIVE, Reason.UNEVEN, "regressor"),
        "variance": ArrayPlan(Mode.COMPRESSED, Reason.HARMFUL_RULE, "variance"),
    },
    ruled=frozenset({"mean", "variance"}),
    renamed={"0": "1", "1": "0"},
    resized={"text": TensorLayout((5,), torch.uint8)},
    bits=frozenset({"mask"}),
    zero_step=True,
)


@pytest.mark.parametrize("manifest", [Manifest(), FULL, Manifest(zero_step=True)])
def test_manifest_round_trips(manifest: Manifest) -> None:
    assert Manifest.unpack(manifest.pack()) == manifest
    found, rest = Manifest.unpack_framed(manifest.pack_framed() + b"more")
    assert (found, bytes(rest)) == (manifest, b"more")


def test_empty_manifest_keeps_the_reply_format_of_the_first_release() -> None:
    reply = Reply(bytes(16), 1, (1, 2), 0, 7, 0.5, False, b"abc", b"de")
    plain, described = reply.pack(), replace(reply, manifest=FULL).pack()
    assert plain.endswith(b"abcde")
    assert Reply.unpack(plain).manifest == Manifest()
    assert Reply.unpack(described).manifest == FULL
    assert bytes(Reply.unpack(described).exact) == b"de"


@pytest.mark.parametrize(
    "fields",
    [
        [],
        {"records": 5},
        {"records": [["arrays", "", [1]]]},
        {"records": [["a", "", []], ["a", "", []]]},
        {"new": {"w": ["float32", [-1]]}},
        {"new": {"w": ["float32", [2**20, 2**20]]}},
        {"new": {"w": ["object", [1]]}},
        {"unchanged": [None]},
        {"lossless": ["recomputed"]},
        {"lossless": {"no such reason": ["w"]}},
        {"exact": ["w"]},
        {"renamed": ["w"]},
        {"renamed": {"w": 1}},
        {"resized": {"w": ["uint8", [-1]]}},
    ],
)
def test_malformed_manifests_are_rejected(fields: object) -> None:
    with pytest.raises(WireError, match="is malformed"):
        Manifest.unpack(zlib.compress(json.dumps(fields).encode()))


def test_decompression_bomb_is_rejected() -> None:
    with pytest.raises(WireError, match="is malformed"):
        Manifest.unpack(zlib.compress(b" " * (1 << 26)))


def test_corrupted_or_truncated_manifest_is_rejected() -> None:
    framed, rng = FULL.pack_framed(), random.Random(0)
    for _ in range(200):
        corrupted = bytearray(framed)
        corrupted[rng.randrange(len(corrupted))] ^= 1 << rng.randrange(8)
        with pytest.raises(WireError):
            Manifest.unpack_framed(bytes(corrupted))
        with pytest.raises(WireError):
            Manifest.unpack_framed(framed[: rng.randrange(len(framed))])


def test_unknown_or_duplicate_arrays_are_rejected() -> None:
    with pytest.raises(WireError, match="unknown arrays"):
        Manifest(records=(Record("arrays", ("v",)),)).layout({"w": VECTOR})
    with pytest.raises(WireError, match="duplicate names"):
        Manifest(records=(Record("arrays", ("w", "w")),)).layout({"w": VECTOR})
