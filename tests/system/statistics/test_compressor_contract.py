"""Every compressor keeps its contract for all shapes, dtypes and machines."""

import functools
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.tools import checks
from fl_lowrank.types import Compressor
from tests.support.contract_inputs import FIRST, KERNEL, OtherCpu
from tests.support.instances import INSTANCES
from tests.support.sources import ROOT

OTHERS = [c for c in INSTANCES if c is not FIRST[type(c)]]
#: Other threads and CPU instructions, which change the order of summation.
OTHER_MACHINE = {
    "OMP_NUM_THREADS": "2",
    "MKL_CBWR": "COMPATIBLE",
    "ATEN_CPU_CAPABILITY": "default",
}


@pytest.mark.parametrize("compressor", OTHERS, ids=str)
def test_other_settings_pass_the_contract_checks(compressor: Compressor) -> None:
    shape = (24, 40)
    skipped = [*checks.STATISTICAL_LAWS, checks.check_handles_scalar_empty_and_one]
    checks.check_all(compressor, [shape], [torch.float32], except_laws=skipped)
    checks.check_guarantee_on(compressor, fll.rng.stream(3).normal(*shape))


@pytest.mark.parametrize("compressor", FIRST.values(), ids=str)
def test_contract_holds_for_every_shape_and_dtype(compressor: Compressor) -> None:
    """Every shape and every dtype is covered, but not every combination.

    The statistical checks are slow, so they try all of their example tensors only as a
    float32 kernel. A vector, and bfloat16 as their hardest dtype, get one tensor each.
    """
    statistical = checks.STATISTICAL_LAWS
    checks.check_all(compressor, dtypes=[torch.float32], except_laws=statistical)
    others = [torch.bfloat16, torch.float16, torch.float64]
    checks.check_all(compressor, [KERNEL], others, except_laws=statistical)
    checks.check_all(compressor, [KERNEL], [torch.float32], except_laws=checks.LAWS)
    draws = fll.rng.stream(3)
    checks.check_guarantee_on(compressor, draws.normal(1009))
    checks.check_guarantee_on(compressor, draws.normal(*KERNEL).bfloat16())


@functools.cache
def encode_examples() -> dict[str, fll.Payload]:
    """Return payloads of all compressors, for a kernel and a nearly low-rank matrix."""
    draws = fll.rng.stream(4)
    low = draws.child("left").normal(48, 3) @ draws.child("right").normal(3, 80)
    matrix = low + 0.1 * draws.normal(48, 80)
    cases = [(c, torch.float32, None) for c in INSTANCES]
    cases += [(c, torch.float64, None) for c in FIRST.values()]
    cases += [(c, torch.float32, matrix) for c in FIRST.values()]
    payloads = {}
    for i, (compressor, dtype, given) in enumerate(cases):
        rng = fll.rng.stream(i)
        x = (rng.normal(*KERNEL) if given is None else given).to(dtype)
        payload, _ = compressor.encode(x, compressor.init(x.shape), rng)
        payloads[f"{i}: {compressor} of {dtype}, {tuple(x.shape)}"] = payload
    return payloads


def test_another_machine_decodes_the_same_bits(tmp_path: Path) -> None:
    """Both ends of a downlink must hold the same model, on any hardware.

    The other process has never encoded anything, so it can use only the bytes.
    """
    for i, payload in enumerate(encode_examples().values()):
        (tmp_path / f"{i}.bin").write_bytes(fll.pack(payload))
    program = (
        "import sys, torch, fl_lowrank as fll; from pathlib import Path\n"
        "at = Path(sys.argv[1])\n"
        "found = [fll.decode(fll.unpack((at / f'{i}.bin').read_bytes()))"
        " for i in range(int(sys.argv[2]))]\n"
        "torch.save(found, at / 'found.pt')"
    )
    command = [
        sys.executable,
        "-c",
        program,
        str(tmp_path),
        str(len(encode_examples())),
    ]
    root = ROOT
    subprocess.run(command, cwd=root, env=os.environ | OTHER_MACHINE, check=True)
    found = torch.load(tmp_path / "found.pt")
    for (name, payload), y in zip(encode_examples().items(), found, strict=True):
        assert torch.equal(fll.decode(payload), y), name


def test_decoders_do_not_depend_on_the_order_of_sums() -> None:
    """This test finds order-dependent decoders on any CPU."""
    differ = []
    for name, payload in encode_examples().items():
        expected = fll.decode(payload)
        with OtherCpu():
            found = fll.decode(payload)
        if not torch.equal(found, expected):
            differ.append(name)
    assert not differ
