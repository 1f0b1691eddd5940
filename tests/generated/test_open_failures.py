"""Generated federations that violate a property; the code or the property is wrong."""

from __future__ import annotations

import pytest

from tests.generated.app import App, ArraySpec, Mishap
from tests.generated.checking import check_app
from tests.generated.properties.compare import Violation

APPS = [
    App(
        arrays=(
            ArraySpec(
                shape=(6,), dtype="uint8", other="moments", who="odd", when="from 3"
            ),
            ArraySpec(
                shape=(),
                dtype="float16",
                behavior="frozen",
                other="columns",
                who="first",
                role="personal",
            ),
            ArraySpec(
                shape=(), behavior="moments", other="clamped", who="first", when="even"
            ),
            ArraySpec(
                shape=(200,),
                behavior="moments",
                other="sparse",
                who="all",
                when="until 2",
            ),
            ArraySpec(
                shape=(), behavior="noisy", other="uneven", who="odd", when="from 3"
            ),
        ),
        front_end="FedBuff",
        downlink=True,
        feedback="ef(decay=0.5)",
        storage="file",
        num_rounds=5,
        is_sampled=True,
        examples_vary=True,
        mishaps=(
            Mishap(kind="late reply", round=3, client=1),
            Mishap(kind="repeated reply", round=3, client=0),
            Mishap(kind="crash after reply", round=1, client=0),
        ),
        resume_after=3,
        seed=242,
    ),
    App(
        arrays=(ArraySpec(shape=(72, 64)), ArraySpec(shape=(200,))),
        front_end="CompressedGrid",
        strategy="FedAdam",
        downlink="waterfill(ratio=0.1)",
        preset="compact",
        replays=True,
        shard_bytes=5000,
        storage="file",
        num_clients=3,
        initial_arrays="all",
        evaluates=True,
        rates="decaying",
        seed=65,
    ),
    App(
        arrays=(ArraySpec(shape=(72, 64)),),
        front_end="CompressedGrid",
        strategy="FedAdam",
        downlink="waterfill(ratio=0.1)",
        preset="compact",
        feedback="plain",
        storage="file",
        num_rounds=6,
        evaluates=True,
        rates="decaying",
        seed=155,
    ),
    App(
        arrays=(
            ArraySpec(),
            ArraySpec(behavior="sparse"),
            ArraySpec(
                behavior="recomputed", other="symmetric", who="odd", when="from 3"
            ),
            ArraySpec(
                shape=(7, 3, 7, 0),
                dtype="int64",
                other="pruned",
                who="first",
                when="even",
            ),
            ArraySpec(shape=(), behavior="decayed", role="exact"),
        ),
        front_end="CompressedGrid",
        strategy="custom",
        uplink="powersgd(rank=1)",
        downlink=True,
        polls=True,
        num_threads=2,
        num_clients=4,
        num_rounds=4,
        is_sampled=True,
        own_models="first",
        initial_arrays="all",
        rates="paused",
        examples_vary=True,
        edit="prune",
        mishaps=(
            Mishap(kind="lost reply", round=2, client=3),
            Mishap(kind="repeated reply", round=4, client=2),
        ),
        seed=438,
    ),
    App(
        arrays=(
            ArraySpec(),
            ArraySpec(shape=(72, 64), behavior="binary"),
            ArraySpec(
                shape=(7, 5, 8),
                behavior="non-negative",
                other="decayed",
                who="others",
                when="until 2",
            ),
            ArraySpec(
                shape=(),
                dtype="int64",
                behavior="delta",
                other="columns",
                who="first",
                when="until 2",
                start="zeros",
            ),
            ArraySpec(shape=(200,), dtype="float16", who="odd", start="infinite"),
        ),
        strategy="custom",
        downlink="topk(fraction=0.3)",
        feedback="ef21",
        memory="per-node",
        shard_bytes=1500,
        num_clients=5,
        is_sampled=True,
        absent=(1, 2),
        own_models="turns",
        initial_arrays="all",
        rates="paused",
        mishaps=(
            Mishap(kind="restart", round=1, client=0),
            Mishap(kind="crash", round=1, client=1),
            Mishap(kind="lost reply", round=3, client=2),
        ),
        seed=736,
    ),
    App(
        arrays=(ArraySpec(shape=(72, 64)), ArraySpec(shape=(200,))),
        front_end="FedBuff",
        downlink="waterfill(nmse=0.02)",
        replays=True,
        feedback="ef21",
        memory="per-node",
        has_memory_dir=True,
        num_clients=5,
        num_rounds=8,
        is_sampled=True,
        initial_arrays="all",
        evaluates=True,
        mishaps=(
            Mishap(kind="lost request", round=4, client=0),
            Mishap(kind="restart", round=2, client=1),
            Mishap(kind="restart", round=4, client=0),
        ),
        seed=806,
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("app", APPS, ids=lambda app: str(app.seed))
def test_all_properties_hold(app, request):
    is_deterministic = app.num_threads == 1
    request.applymarker(pytest.mark.xfail(raises=Violation, strict=is_deterministic))
    check_app(app)
