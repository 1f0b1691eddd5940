"""Tests that untrusted messages and spec strings cannot exhaust RAM or CPU time."""

import random
import sys
from collections.abc import Sequence

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.errors import CompressionError, WireError
from fl_lowrank.types import Coding
from fl_lowrank.wire import payloads
from fl_lowrank.wire.framing import open_sealed, seal
from fl_lowrank.wire.payloads import TensorLayout
from tests.support import processes
from tests.support.forged_messages import (
    ALL,
    FORGED,
    INDUCED,
    LOWRANK,
    POWERS,
    SEEDED,
    SHRUNK,
    SPARSE,
    body_of,
    equal_symbols,
    field,
    gaussian,
    integers,
    mutated,
    no_bits,
    raw,
    sketched,
    valid_messages,
)
from tests.support.processes import limit_memory

resource = pytest.importorskip("resource", reason="Windows has no resource limits")


#: A message, and the layout that the receiver expects.
Job = tuple[bytes, TensorLayout]


def job(data: bytes, shape: tuple[int, ...], dtype: torch.dtype = torch.float32) -> Job:
    return data, TensorLayout(shape, dtype)


def answer(data: bytes, expect: TensorLayout) -> str:
    try:
        fll.decode(fll.unpack(data, expect))
    except WireError:
        return "rejected"
    except BaseException as error:
        return type(error).__name__
    return "read"


def answers_within(bytes_allowed: int, jobs: list[Job]) -> list[str]:
    """Decode messages under a limit on the process's address space.

    Valid messages are decoded before the limit is set, so that all libraries are
    loaded.
    """
    assert {answer(*job) for job in valid_messages()} == {"read"}
    limit_memory(bytes_allowed)
    return [answer(*job) for job in jobs]


linux = pytest.mark.skipif(
    sys.platform != "linux", reason="needs Linux's address space limit"
)


@linux
def test_declared_sizes_cannot_exhaust_memory() -> None:
    """All forged messages and 3,000 mutations of small ones must fit in 64 MiB.

    The last job is valid but large. It must fail, which shows that the limit is in
    effect.
    """
    draw = random.Random(4)
    messages = valid_messages()
    bodies = [open_sealed(data).take() for data, _ in messages]
    jobs = [job(seal(body), shape) for body, shape in FORGED.values()]
    for i in range(3_000):
        body = mutated(bodies[i % len(bodies)], bodies, draw)
        expect = messages[i % len(bodies)][1]
        jobs.append(job(seal(body), expect.shape, expect.dtype))
    many = 1 << 25
    large = body_of((many,), POWERS, integers(0), equal_symbols(many, 0), no_bits())
    jobs.append(job(seal(large), (many,)))
    *answers, control = processes.run(answers_within, 64 << 20, jobs)
    assert set(answers) == {"read", "rejected"}
    assert set(answers[: len(FORGED)]) == {"rejected"}
    assert control not in ("read", "rejected")


def tree(numel: int, depth: int) -> bytes:
    """Nest low-rank payloads whose leaves take few bytes but decode to many entries."""
    if depth == 0:
        return body_of(
            (numel,), POWERS, integers(0), equal_symbols(numel, 0), no_bits()
        )
    half = field(Coding.NESTED, tree(numel, depth - 1))
    return body_of((numel,), LOWRANK, half, half)


@linux
def test_trees_of_payloads_do_not_multiply_memory() -> None:
    """The worst known messages take at most 128 bytes per entry of the layout.

    A tree of 2^8 leaves, each as large as the layout, would take 2,000 bytes per entry.
    """
    numel = 1 << 20
    deep = body_of((numel,), POWERS, integers(0), equal_symbols(numel, 0), no_bits())
    chain = deep
    for _ in range(payloads.MAX_DEPTH):
        chain = body_of((numel,), SHRUNK, raw(0.5), field(Coding.NESTED, chain))
    positions = deep
    for _ in range(payloads.MAX_DEPTH):
        positions = body_of((numel,), SPARSE, ALL, field(Coding.NESTED, positions))
    seeded = body_of((numel,), SEEDED, integers(1), raw(1.0))
    wide = tree(numel, payloads.MAX_DEPTH)
    core = sketched((numel,), (0, 0), ALL, numel // 3 * 3)
    pair = body_of((numel,), INDUCED, *[field(Coding.NESTED, deep)] * 2)
    pairs = body_of((numel,), INDUCED, *[field(Coding.NESTED, pair)] * 2)
    bodies = [deep, chain, positions, seeded, pair, pairs, wide, core]
    jobs = [job(seal(body), (numel,)) for body in bodies]
    answers = processes.run(answers_within, 128 * numel, jobs)
    assert answers == ["read"] * 5 + ["rejected"] * 3


HUGE = "1" + "0" * 30
SETTINGS = (
    f"topk(k={HUGE})",
    f"randk(k={HUGE})",
    f"svd(rank={HUGE})",
    f"powersgd(rank={HUGE})",
    f"rsvd(rank=2, oversampling={HUGE})",
    f"rsvd(rank=2, num_iterations={HUGE})",
    f"powersgd(rank=2, num_iterations={HUGE})",
    "rsvd(rank=1000000000)",
    f"by_size(threshold={HUGE}, small=f16(), large=f16())",
    "sparse_dithering(nu=1e-300)",
    "sparse_dithering_unbiased(omega=1e-300)",
    "sparse_dithering_unbiased(omega=1e300)",
    "topk(fraction=1e-300)",
    f"sketch(k={HUGE})",
    f"sketch(k=1, bits={HUGE})",
    f"sketch(k=1, seed={HUGE})",
    "topk(k=" + "9" * 4000 + ")",
    f"topk(fraction={HUGE})",
    f"svd(floats={HUGE})",
    f"atomo(rank={HUGE})",
    f"lowrank_unbiased(rank={HUGE})",
    "rsvd(energy=0.9999999)",
    f"rsvd(energy=0.5, oversampling={HUGE})",
    f"tucker(rank={HUGE}, order={HUGE})",
    f"tensor_train(accuracy=1e-6, order={HUGE})",
    "spherical(alpha=1e-300)",
    f"spherical(block={HUGE})",
    "spherical(alpha=0.01, block=64)",
    "spherical_unbiased(alpha=0.99, block=64)",
    "threshold(relative=1e-300)",
    "threshold(value=1e300)",
    f"flat(inner=powersgd(rank={HUGE}))",
    "budget(bytes=" + "9" * 4000 + ")",
    *(
        f'budget(bytes={n}, method="{m}")'
        for n in (1, 99, 10**9, HUGE)
        for m in ("dither", "topk")
    ),
)


def apply_specs_within(bytes_allowed: int, texts: Sequence[str]) -> int:
    """Apply or reject each spec string within 30 s; return how many were applied."""
    resource.setrlimit(resource.RLIMIT_CPU, (30, 30))
    x = gaussian((64, 48), torch.float32, 0)

    def apply_spec(text: str) -> bool:
        try:
            c = fll.parse(text)
            payload, _ = c.encode(x, c.init(x.shape), fll.rng.stream(0))
            fll.decode(fll.unpack(fll.pack(payload)))
            c.guarantee(x.shape)
        except CompressionError:
            return False
        return True

    for text in ("rsvd(rank=2)", "svd(rank=2)", "powersgd(rank=2)", "topk(k=9)"):
        apply_spec(text)  # loads the libraries
    limit_memory(bytes_allowed)
    return sum(map(apply_spec, texts))


@linux
def test_settings_cannot_exhaust_client_time_or_memory() -> None:
    """Huge settings are either rejected or limited by the size of the tensor."""
    assert 0 < processes.run(apply_specs_within, 64 << 20, SETTINGS) < len(SETTINGS)
