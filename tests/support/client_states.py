"""Sample client states, and helpers to serialize and compare them."""

from io import BytesIO

import torch
from flwr.app import Context, RecordDict

from fl_lowrank.clients.storage import ContextHome, state_format
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.wire.requests import Reply

FID = bytes(range(16))
OTHER_FID = bytes(range(1, 17))
NODE = 7


def numbers(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


FULL = ClientState(
    run_id=FID,
    feedback="ef",
    generation=2**64 - 1,
    seen=(1_790_000_000, 2**40),
    base=2**64 - 1,
    tensors={
        "w": torch.linspace(-1, 1, 12).reshape(3, 4),
        "scalar": torch.tensor(0.1),
        "empty": torch.zeros(0, 3),
        'odd "name"/é': torch.tensor([1e-300, torch.pi], dtype=torch.float64),
        "short": numbers(5).bfloat16(),
        "half": numbers(3).half(),
        "transposed": numbers(4, 3).T,
    },
    pending=(2**63 + 1, b"\x00\xff payload"),
    before={"w": numbers(3, 4, seed=1), "half": numbers(2).half()},
    error_dropped=True,
    state={"w/q": numbers(4, 2)},
)


def to_bytes(memory: ClientState | None) -> bytes:
    """Serialize a state as it is stored in a file."""
    assert memory is not None
    return b"".join(state_format.serialize_state(memory))


def from_bytes(data: bytes) -> ClientState:
    """Deserialize the output of `to_bytes`."""
    file = BytesIO(data)
    return state_format.read_body(state_format.read_header(file), file)


def save(where: Context, memory: ClientState) -> None:
    with ContextHome().open(where, memory.run_id) as slot:
        slot.save(memory)


def context(partition: object = None) -> Context:
    config = {} if partition is None else {"partition-id": partition}
    return Context(1, NODE, config, RecordDict(), {})


def assert_same(a: ClientState | None, b: ClientState | None) -> None:
    assert a is not None
    assert b is not None
    assert (a.before is None) == (b.before is None)
    for tensors, others in (
        (a.tensors, b.tensors),
        (a.before or {}, b.before or {}),
        (a.state, b.state),
    ):
        assert list(tensors) == list(others)
        for name, value in tensors.items():
            assert others[name].dtype == value.dtype
            assert torch.equal(others[name], value)
    assert_same_state(a, b)
    assert a.pending == b.pending


def assert_same_state(a: ClientState | None, b: ClientState | None) -> None:
    assert a is not None
    assert b is not None
    for field in (
        "run_id",
        "feedback",
        "generation",
        "seen",
        "base",
        "error_dropped",
    ):
        assert getattr(a, field) == getattr(b, field), field
    assert (a.pending or (0,))[0] == (b.pending or (0,))[0]


def is_pending(memory: ClientState, reply: Reply) -> bool:
    """Return whether the reply's update is the state's pending update."""
    return memory.pending is not None and memory.pending[0] == reply.update_id
