"""Each public function that takes tensors handles complex ones, or refuses them.

`CompressedMean`, the DDP hook, the reports of models and the clients' functions handle
them, and have their own tests.
"""

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.errors import InputError
from fl_lowrank.research import consensus, importance, mixing, topology
from fl_lowrank.tools import allocate, checks, report
from tests.support.instances import INSTANCES

RNG = fll.rng.stream(0)
REAL, IMAG = RNG.normal(2, 4, 6)
COMPLEX = torch.complex(REAL, IMAG)
CUBE = COMPLEX.view(4, 2, 3)
RING = topology.cycle(4)
MIXING = mixing.metropolis(RING)
EDGES = torch.arange(4)
TOPK = fll.TopK(k=1)


def step_choco():
    layout = fll.model.layout_of({"x": COMPLEX[0]})
    choco = consensus.Choco(MIXING, fll.ModelCodec(TOPK), layout, 0.5)
    return choco.step(COMPLEX, choco.init(COMPLEX), RNG)


def solve(x=REAL, step=REAL, start=REAL, gradient=REAL):
    return importance.solve(
        {"x": x}, {"x": step}, lambda _: {"x": gradient}, start={"x": start}
    )


REFUSING = {
    "accumulate": lambda: fll.accumulate([], [], COMPLEX.clone()),
    "check_input": lambda: fll.types.check_input("test", COMPLEX),
    "received": lambda: fll.received(TOPK, COMPLEX),
    "lossless": lambda: fll.ModelCodec(TOPK).encode({"x": COMPLEX}, {}, RNG, ["x"]),
    "Atomo.factorise": lambda: fll.Atomo(rank=1).factorise(COMPLEX, 1, {}, RNG),
    "PowerSgd.factorise": lambda: fll.PowerSgd(rank=1).factorise(COMPLEX, 1, {}, RNG),
    "Rsvd.factorise": lambda: fll.Rsvd(rank=1).factorise(COMPLEX, 1, {}, RNG),
    "Svd.factorise": lambda: fll.Svd(rank=1).factorise(COMPLEX, 1, {}, RNG),
    "TensorTrain.factorise": lambda: fll.TensorTrain.factorise(CUBE, 2, 0.0),
    "Tucker.factorise": lambda: fll.Tucker.factorise(CUBE, 2, 0.0),
    "ef(precision=)": lambda: run_feedback(fll.feedback.EF("float16"), COMPLEX),
    "allocate.settings": lambda: allocate.settings({"x": COMPLEX}, 100),
    "check_guarantee_on": lambda: checks.check_guarantee_on(TOPK, COMPLEX),
    "laplacian": lambda: RING.laplacian(COMPLEX[:, 0]),
    "Mixing": lambda: mixing.Mixing(RING, COMPLEX[:, 0]),
    "Mixing.flow": lambda: MIXING.flow(COMPLEX),
    "Averaging": lambda: consensus.Averaging(MIXING, MIXING).of(COMPLEX, 6, EDGES),
    "Tracking": lambda: consensus.Tracking(MIXING, MIXING, 0.5).of(COMPLEX, 6, EDGES),
    "Pairs": lambda: consensus.Pairs(RING).of(COMPLEX, 6, EDGES[:1]),
    "Choco": step_choco,
    "Relay": lambda: consensus.Relay(consensus.Pairs(RING), {"x": COMPLEX}),
    "Rows": lambda: consensus.Rows(fll.model.layout_of({"x": COMPLEX})),
    "Rows.join": lambda: consensus.Rows(fll.model.layout_of({"x": REAL})).join(
        {"x": COMPLEX}
    ),
    "solve x": lambda: solve(x=COMPLEX),
    "solve step": lambda: solve(step=COMPLEX),
    "solve start": lambda: solve(start=COMPLEX),
    "solve gradient": lambda: solve(gradient=COMPLEX),
}


@pytest.mark.parametrize("name", REFUSING)
def test_a_function_refuses_complex_tensors(name):
    with pytest.raises(InputError, match=r"found torch\.complex64"):
        REFUSING[name]()


def test_no_compressor_writes_a_message_of_a_complex_tensor():
    for compressor in INSTANCES:
        assert "found torch.complex64" in report.measure(compressor, COMPLEX).refusal
        with pytest.raises(InputError, match=r"found torch\.complex64"):
            fll.pack(compressor.encode_all([REAL, COMPLEX], {}, RNG)[0])
        with pytest.raises(InputError, match=r"found torch\.complex64"):
            fll.ModelCodec(compressor).encode({"x": COMPLEX}, {}, RNG)


def run_feedback(method, x):
    memory, to_send = method.prepare(method.init({"x": x}), {"x": x})
    memory = method.settle(memory, {"x": to_send["x"] / 2}, applied=True)
    return method.prepare(memory, {"x": x})[1]["x"]


LINEAR = {
    "identity": lambda x: fll.received(fll.Identity(), x),
    "Mixing.step": MIXING.step,
    **{
        name: lambda x, method=method: run_feedback(
            method().fitted(fll.Unbiased(1.5)), x
        )
        for name, method in fll.feedback.FEEDBACKS.items()
    },
}


@pytest.mark.parametrize("name", LINEAR)
def test_a_linear_function_keeps_imaginary_parts(name):
    function = LINEAR[name]
    expected = torch.complex(function(REAL), function(IMAG))
    torch.testing.assert_close(function(COMPLEX), expected)


def test_a_complex_tensor_can_be_a_mask():
    assert report.is_mask(torch.tensor([1 + 2j, complex(0, -torch.inf)]))
    assert not report.is_mask(torch.tensor([1 + 2j, complex(0, torch.inf)]))


def test_an_infinite_imaginary_part_is_not_finite():
    assert fll.types.all_finite(COMPLEX)
    assert not fll.types.all_finite(torch.tensor([complex(1, torch.inf)]))
