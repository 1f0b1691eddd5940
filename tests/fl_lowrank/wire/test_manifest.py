"""What a reply says of itself is read back, or refused."""

from __future__ import annotations

import json
import random
import zlib
from dataclasses import replace

import pytest
import torch

from fl_lowrank.errors import WireError
from fl_lowrank.wire.array_encoding import ArrayEncoding
from fl_lowrank.wire.manifest import Manifest, Record
from fl_lowrank.wire.payloads import TensorLayout
from fl_lowrank.wire.requests import Reply, Request

VECTOR = TensorLayout((3,), torch.float32)
FULL = Manifest(
    records=(Record("arrays", ("w", "b")), Record("controls", ("w",), "controls/")),
    new={"controls/w": VECTOR},
    unchanged=frozenset({"b"}),
    ways={
        "controls/w": ArrayEncoding("coded", "changes", is_delta=True),
        "covariance": ArrayEncoding("lossless", "symmetric"),
        "head": ArrayEncoding("exact", "own"),
        "mask": ArrayEncoding("exact"),
        "mean": ArrayEncoding("ruled"),
        "regressor": ArrayEncoding("relative", "uneven"),
        "variance": ArrayEncoding("ruled", "ruled"),
        "w": ArrayEncoding("coded", "ruled"),
    },
    bits=frozenset({"mask"}),
    zero_step=True,
)


@pytest.mark.parametrize("manifest", [Manifest(), FULL, Manifest(zero_step=True)])
def test_manifest_round_trips(manifest: Manifest) -> None:
    assert Manifest.unpack(manifest.pack()) == manifest
    found, rest = Manifest.unpack_framed(manifest.pack_framed() + b"more")
    assert (found, bytes(rest)) == (manifest, b"more")


def test_a_reply_with_nothing_to_describe_has_the_form_of_the_first_release() -> None:
    reply = Reply(bytes(16), 1, (1, 2), 0, 7, 0.5, False, b"abc", b"de")
    plain, described = reply.pack(), replace(reply, manifest=FULL).pack()
    assert plain.endswith(b"abcde")
    assert Reply.unpack(plain).manifest == Manifest()
    assert Reply.unpack(described).manifest == FULL
    assert bytes(Reply.unpack(described).exact) == b"de"


def test_options_are_patterns_without_a_match_to_older_clients() -> None:
    plain = Request(1, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10, exact=("*.bias",))
    asked = Request(
        *(1, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10),
        exact=("*.bias",),
        personal=("head.*",),
        manifest=True,
        zero_step=True,
    )
    assert Request.unpack(asked.pack()) == asked
    texts = asked.pack()[len(plain.pack()) - 4 : -4].decode().split("\0")
    assert all(text.startswith("\x01") for text in texts if text)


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
        {"lossless": ["own"]},
    ],
)
def test_malformed_manifests_are_rejected(fields: object) -> None:
    with pytest.raises(WireError, match="is malformed"):
        Manifest.unpack(zlib.compress(json.dumps(fields).encode()))


def test_a_small_message_cannot_fill_the_memory() -> None:
    with pytest.raises(WireError, match="is malformed"):
        Manifest.unpack(zlib.compress(b" " * (1 << 26)))


def test_damage_is_noticed() -> None:
    framed, rng = FULL.pack_framed(), random.Random(0)
    for _ in range(200):
        spoilt = bytearray(framed)
        spoilt[rng.randrange(len(spoilt))] ^= 1 << rng.randrange(8)
        with pytest.raises(WireError):
            Manifest.unpack_framed(bytes(spoilt))
        with pytest.raises(WireError):
            Manifest.unpack_framed(framed[: rng.randrange(len(framed))])


def test_arrays_that_nobody_described_are_refused() -> None:
    with pytest.raises(WireError, match="unknown arrays"):
        Manifest(records=(Record("arrays", ("v",)),)).layout({"w": VECTOR})
    with pytest.raises(WireError, match="duplicate names"):
        Manifest(records=(Record("arrays", ("w", "w")),)).layout({"w": VECTOR})
