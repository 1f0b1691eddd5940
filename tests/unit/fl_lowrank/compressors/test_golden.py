"""Tests that recorded messages still decode, and that encoders still produce them."""

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.compressors.combinators.rotated import ROTATED
from fl_lowrank.compressors.lowrank.random_projection import PROJECTED
from fl_lowrank.compressors.lowrank.svd import LOWRANK
from fl_lowrank.compressors.lowrank.tensor_train import TRAIN
from fl_lowrank.compressors.lowrank.tucker import TUCKER
from fl_lowrank.compressors.quantization.eden_payload import EDEN
from fl_lowrank.types import Payload
from tests.golden.cases import (
    CASES,
    COMMAND,
    EXAMPLE_CASES,
    FOLDER,
    SUPERSEDED,
    encode,
    read,
)
from tests.support.compressing import error

#: Kinds whose matrix products or transforms may round differently on other machines.
PRODUCTS = {kind.name for kind in (LOWRANK, PROJECTED, TUCKER, TRAIN, EDEN, ROTATED)}
#: Encoders whose choices or scales also depend on the CPU's matrix and dot products.
CPU_DEPENDENT = ("waterfill", "budget", "ecsq", "sparse_dithering", "spherical")
FILES = sorted(FOLDER.glob("*.json"))
OLD_FILES = sorted(SUPERSEDED.glob("*.json"))


def kinds(payload: Payload) -> set[str]:
    inner = [f.value for f in payload.fields.values() if isinstance(f.value, Payload)]
    return {payload.kind.name}.union(*(kinds(p) for p in inner))


def test_every_case_has_a_golden_file() -> None:
    missing = [case.text for case in CASES if not case.path.exists()]
    assert not missing, (
        f"no golden file for {missing}; run `{COMMAND}`, and commit the new files"
    )


def test_example_specs_still_encode_to_the_recorded_tensors() -> None:
    """Bytes are not compared, since an encoder may round differently on other CPUs."""
    for golden in (read(case.path) for case in EXAMPLE_CASES if case.path.exists()):
        y = fll.decode(fll.unpack(encode(golden.text, golden.x)))
        assert torch.allclose(y, golden.decoded, rtol=1e-4, atol=1e-4), golden.text


def test_recorded_messages_still_decode() -> None:
    assert len(FILES) >= 25
    assert OLD_FILES
    for path in FILES + OLD_FILES:
        golden = read(path)
        payload = fll.unpack(golden.message)
        y = fll.decode(payload)
        assert (y.shape, y.dtype) == (golden.decoded.shape, golden.decoded.dtype)
        if PRODUCTS & kinds(payload):
            assert torch.allclose(y, golden.decoded, rtol=1e-5, atol=1e-6), path.name
        else:
            assert torch.equal(y, golden.decoded), path.name


def test_encoders_still_reach_the_recorded_error_and_size() -> None:
    """On another CPU, a few of a small tensor's values may round to the next level."""
    for golden in map(read, FILES):
        message = encode(golden.text, golden.x)
        assert len(message) == pytest.approx(len(golden.message), rel=0.03), golden.text
        if golden.x.numel():
            found = error(golden.x, fll.decode(fll.unpack(message)))
            recorded = error(golden.x, golden.decoded)
            assert found == pytest.approx(recorded, rel=0.03), golden.text


def test_encoders_still_produce_the_recorded_bytes() -> None:
    examples = {case.path for case in EXAMPLE_CASES}
    golden = {path.name: read(path) for path in FILES if path not in examples}
    repeatable = {
        name: g
        for name, g in golden.items()
        if not PRODUCTS & kinds(fll.unpack(g.message))
        and not g.text.startswith(CPU_DEPENDENT)
    }
    assert len(repeatable) >= 20
    others = [n for n, g in repeatable.items() if encode(g.text, g.x) != g.message]
    assert not others, (
        f"{others}: the encoder writes other bytes than it did before. If that "
        "is intended and the old bytes still decode, move the files to "
        "tests/golden/superseded and run python -m tests.golden; if they do not, "
        "raise wire.VERSION too"
    )
