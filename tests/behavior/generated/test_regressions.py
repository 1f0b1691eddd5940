"""Apps on which generated federations have failed, or missed a fault."""

from dataclasses import replace

import pytest

from tests.generated.app import App, ArraySpec, Mishap
from tests.generated.checking import Tally, check_app
from tests.generated.properties.compare import Violation

REGRESSIONS = {
    "a lost first reply is followed by one replayed delta": App(
        arrays=(ArraySpec(shape=(160, 128)),),
        strategy="custom",
        downlink=True,
        replays=True,
        num_clients=3,
        num_rounds=4,
        mishaps=(Mishap("lost reply", 1, 2),),
        seed=86,
    ),
    "a straggler keeps old integers if a new chain has the same reference": App(
        arrays=(ArraySpec(shape=(), behavior="frozen"), ArraySpec(dtype="int64")),
        front_end="FedBuff",
        downlink=True,
        num_clients=3,
    ),
    "the first client sends exactly what another compresses": App(
        arrays=(ArraySpec(other="pruned", who="first"),), num_rounds=2
    ),
    "an empty array ends a run with a downlink": App(
        arrays=(ArraySpec(), ArraySpec(shape=(0,))), downlink=True, num_rounds=2
    ),
    "the mean counts an exact array and its stale shared vector": App(
        arrays=(ArraySpec(other="pruned", who="first", when="from 3"),),
        uplink="identity()",
        feedback="ef21",
    ),
    "efdiana sends a lost update again": App(
        feedback="efdiana(rate=0.25)", mishaps=(Mishap("lost reply", 2, 0),)
    ),
    "integer arrays look like clipping": App(
        arrays=(ArraySpec(), ArraySpec(dtype="bool", start="zeros")), num_clients=4
    ),
    "the temporary folder of per-node memory outlives the run": App(
        feedback="ef21", memory="per-node"
    ),
    "an integer array that becomes floats costs later arrays their residuals": App(
        arrays=(ArraySpec(dtype="int64"), ArraySpec()),
        front_end="legacy",
        strategy="FedMedian",
    ),
    "a resume loses the server momentum of a scalar": App(
        arrays=(ArraySpec(shape=(), dtype="complex64"),),
        front_end="legacy",
        strategy="FedAvgM",
        resume_after=2,
    ),
    "a resumed loop overwrites the model that its strategy has just been given": App(
        front_end="CompressedGrid",
        strategy="FedAdam",
        uplink="identity()",
        resume_after=1,
    ),
    "an array that becomes float64 takes over an infinite one": App(
        arrays=(
            ArraySpec(shape=(3,), dtype="uint8"),
            ArraySpec(shape=(3,), behavior="probabilities", start="infinite"),
            ArraySpec(),
        ),
        front_end="CompressedGrid",
        downlink=True,
    ),
    "a client's first accepted reply has a learning rate of 0": App(
        feedback="efdiana(rate=0.25)",
        num_rounds=4,
        rates="paused",
        examples_vary=True,
        mishaps=(Mishap("lost reply", 1, 1), Mishap("lost request", 2, 1)),
    ),
    "a client's first reply is lost, and its second is repeated": App(
        mishaps=(Mishap("lost reply", 1, 0), Mishap("repeated reply", 2, 0))
    ),
    "the estimate must omit the vector of a client that has restarted": App(
        uplink="randk(fraction=0.5)",
        feedback="diana(rate=0.5)",
        memory="per-node",
        mishaps=(Mishap("restart", 3, 0),),
    ),
    "a summed state loses the zeros of a round with a learning rate of 0": App(
        arrays=(ArraySpec(other="pruned", who="all", when="from 3"),),
        feedback="ef21",
        rates="paused",
    ),
    "an eviction checkpoints the bytes of the round's evaluation": App(
        evaluates=True,
        mishaps=(Mishap("eviction", 2, 0),),
        resume_after=2,
        is_killed=True,
    ),
    "a float16 client rounds tiny entries of a frozen array to zero": App(
        arrays=(ArraySpec(dtype="float16", other="frozen", who="odd", when="from 3"),),
        front_end="CompressedGrid",
        strategy="FedAdam",
        downlink="topk(fraction=0.3)",
        seed=810,
    ),
    "a checkpoint holds the mask of a client that prunes": App(
        arrays=(ArraySpec((72, 64), other="pruned", who="first"),), resume_after=1
    ),
    "a sign flips in a pruned row, which then becomes variances": App(
        arrays=(
            ArraySpec(
                shape=(9, 40), other="binary", who="first", when="until 2", role="exact"
            ),
            ArraySpec(
                shape=(9, 40),
                behavior="probabilities",
                other="averaged",
                who="others",
                when="until 2",
                start="zeros",
            ),
            ArraySpec(shape=(2, 5, 7, 3), dtype="int64"),
            ArraySpec(dtype="bool", behavior="symmetric", other="frozen", who="odd"),
            ArraySpec(shape=(), behavior="delta"),
        ),
        front_end="legacy",
        strategy="FedMedian",
        uplink="powersgd(rank=1)",
        downlink="topk(fraction=0.3)",
        preset="compact",
        shard_bytes=1,
        num_threads=2,
        num_clients=3,
        num_rounds=4,
        is_sampled=True,
        absent=(1,),
        evaluates=True,
        edit="prune",
        seed=340,
    ),
    "three norms agree to four digits by chance, and look clipped": App(
        arrays=(ArraySpec((72, 64)),),
        downlink="waterfill(bytes=2500)",
        feedback="ef(ahead=0)",
        num_clients=4,
        num_rounds=2,
        rates="decaying",
        seed=5,
    ),
    "a restarted client joins the same old reference in every round": App(
        arrays=(ArraySpec((72, 64)),),
        downlink="waterfill(nmse=0.02)",
        replays=True,
        num_rounds=10,
        mishaps=tuple(Mishap("restart", round_, 1) for round_ in range(2, 8)),
    ),
    "a departed client's reference is not counted while another client holds it": App(
        arrays=(ArraySpec((24, 20, 3, 3)), ArraySpec((9, 40))),
        downlink="waterfill(nmse=0.02)",
        num_clients=7,
        num_rounds=5,
        num_connected=2,
        initial_arrays="body",
        mishaps=(Mishap("late reply", 3, 3), Mishap("lost request", 4, 3)),
        has_checkpoint=True,
    ),
    "a second message outlives the first one on a virtual clock": App(
        front_end="FedBuff", downlink=True, mishaps=(Mishap("restart", 2, 0),)
    ),
    "growing moments count as a delta once more, and get no step-ahead": App(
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
    "a ratio counts the arrays that FedAdam has widened as float32": App(
        arrays=(ArraySpec(shape=(72, 64)),),
        front_end="CompressedGrid",
        strategy="FedAdam",
        downlink="waterfill(ratio=0.1)",
        evaluates=True,
    ),
    "a matrix that is symmetric to rounding gets no step-ahead": App(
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
    "a client that clamps at zero has received a negative entry as a tiny one": App(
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
    "a restarted client of FedBuff finds no replay from its initial arrays": App(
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
    "an array that arrives in 16 bits makes another's zeros look like rounding": App(
        arrays=(
            ArraySpec(shape=(72, 64), dtype="uint8", behavior="sparse"),
            ArraySpec(
                shape=(),
                dtype="int64",
                behavior="sparse",
                other="non-negative",
                who="others",
                when="even",
                role="exact",
            ),
            ArraySpec(
                shape=(72, 64),
                behavior="binary",
                who="odd",
                when="from 3",
                start="zeros",
                role="uplink rule",
            ),
            ArraySpec(
                shape=(72, 64), other="averaged", who="others", role="uplink rule"
            ),
            ArraySpec(
                shape=(6, 4),
                dtype="uint8",
                behavior="decayed",
                other="sparse delta",
                who="all",
                when="even",
                role="flattened",
            ),
        ),
        strategy="custom",
        downlink="f16()",
        feedback="ef21",
        memory="per-node",
        has_memory_dir=True,
        num_clients=3,
        absent=(1, 2),
        own_models="all",
        evaluates=True,
        rates="paused",
        examples_vary=True,
        has_checkpoint=True,
        seed=553,
    ),
    "the entry for new clients is kept beside a reference for each client": App(
        arrays=(ArraySpec(shape=(72, 64)), ArraySpec(shape=(200,))),
        uplink="waterfill(ratio=0.03, nmse=0.3)",
        downlink="topk(fraction=0.3)",
        preset="compact",
        replays=True,
        feedback="ef21sgdm(momentum=0.5)",
        memory="per-node",
        num_rounds=10,
        is_sampled=True,
        examples_vary=True,
        mishaps=(
            Mishap(kind="divergence", round=2, client=1),
            Mishap(kind="divergence", round=3, client=1),
            Mishap(kind="divergence", round=4, client=1),
            Mishap(kind="divergence", round=5, client=1),
        ),
        has_checkpoint=True,
        seed=218,
    ),
    "a loop cannot resume once FedAdam has changed the dtype of its models": App(
        arrays=(
            ArraySpec(),
            ArraySpec(behavior="pruned"),
            ArraySpec(),
            ArraySpec(),
            ArraySpec(start="zeros"),
        ),
        front_end="CompressedGrid",
        strategy="FedAdam",
        num_rounds=2,
        own_models="head",
        resume_after=1,
        is_killed=True,
    ),
    "both parts of a complex number are clamped separately": App(
        arrays=(
            ArraySpec(
                dtype="complex64",
                behavior="symmetric",
                other="clamped",
                who="odd",
                when="until 2",
                role="uplink rule",
            ),
        ),
        front_end="CompressedGrid",
        rates="by client",
    ),
}


@pytest.mark.parametrize("name", REGRESSIONS)
def test_the_app_has_all_properties(name: str) -> None:
    tally = Tally()
    check_app(REGRESSIONS[name], tally)
    assert tally.checks["conservation"]


@pytest.mark.parametrize("front_end", ["Compressed", "legacy"])
def test_a_run_recovers_after_all_clients_have_diverged(front_end: str) -> None:
    mishaps = [Mishap("huge update", r, client) for r in (3, 4, 5) for client in (0, 1)]
    app = App((ArraySpec((72, 64)),), front_end, downlink=True, num_rounds=18, seed=45)
    tally = Tally()
    check_app(replace(app, mishaps=tuple(mishaps)), tally)
    assert tally.checks["recovery"].keys() == {"finished", "model", "savings"}


def test_weights_that_collapse_at_once_keep_their_unchanged_entries() -> None:
    array = ArraySpec((6, 4, 3, 3), other="collapsed", who="others")
    check_app(App((array,), strategy="custom", uplink="sign()", rates="by client"))


TAKEN_FOR_ROUNDING = pytest.mark.xfail(
    strict=True, raises=Violation, reason="a 1 is taken for the rounded 1.0003"
)


@pytest.mark.parametrize(
    "role", [pytest.param("weight", marks=TAKEN_FOR_ROUNDING), "exact"]
)
def test_a_mask_beside_16_bit_values_is_exact(role: str) -> None:
    """Array 1 has float16 values, so `undo_rounding` also examines the mask."""
    check_app(
        App(
            arrays=(
                ArraySpec((9, 40), dtype="float16"),
                ArraySpec((9, 40), behavior="binary", other="copied", who="all"),
                ArraySpec(
                    (72, 64),
                    behavior="binary",
                    other="recomputed",
                    who="odd",
                    role=role,
                ),
            ),
            front_end="FedBuff",
            uplink="randk(fraction=0.5)",
            feedback="diana(rate=0.5)",
            own_models="secret head",
        )
    )


def test_an_array_that_comes_to_resemble_another_keeps_its_own_residual() -> None:
    """In round 4, array 3 is nearest to the received array 4, which stays in place."""
    check_app(
        App(
            arrays=(
                ArraySpec(),
                ArraySpec(behavior="sparse"),
                ArraySpec(
                    shape=(9, 7, 9, 5),
                    dtype="float16",
                    behavior="packed",
                    start="infinite",
                ),
                ArraySpec(behavior="sparse", other="squares", who="odd", when="from 3"),
                ArraySpec(
                    behavior="squares", other="recomputed", who="odd", when="even"
                ),
            ),
            strategy="custom",
            downlink="auto",
            preset="compact",
            replays=True,
            num_threads=2,
            num_rounds=5,
            initial_arrays="all",
            rates="by client",
            edit="decay",
            seed=500,
        )
    )


def test_both_ends_start_from_the_same_zeros_beside_a_float16_array() -> None:
    lossless = ArraySpec(shape=(72, 64), behavior="noisy", role="lossless rule")
    arrays = ArraySpec(), lossless, ArraySpec(dtype="float16")
    check_app(App(arrays=arrays, downlink=True))
