"""Tests that the server and all clients hold bit-identical reference models."""

from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from fl_lowrank.downlink import message
from fl_lowrank.downlink.delta import apply_delta, difference
from fl_lowrank.downlink.message import StoredDelta
from fl_lowrank.downlink.reference_model import (
    apply_links,
    fingerprint,
)
from fl_lowrank.downlink.store import Reference, ReferenceStore
from fl_lowrank.errors import ProtocolError, WireError
from fl_lowrank.model.codec import Layout, ModelCodec, layout_of
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.model.reading import iter_update
from fl_lowrank.rng import stream

CODECS = [
    "*: ecsq(nmse=0.1)",
    "*: dither(nmse=0.1)",
    "*: topk(fraction=0.2) >> natural()",
    "*: powersgd(rank=2)",
    "*: eden_contractive(bits=2)",
]


def model(seed: int) -> dict[str, Tensor]:
    """Draw a model of all dtypes that Flower carries, a scalar and an empty tensor."""
    rng = torch.Generator().manual_seed(seed)
    return {
        "weight": torch.randn(32, 64, generator=rng),
        "half": torch.randn(40, generator=rng).half(),
        "double": torch.randn(3, 5, generator=rng, dtype=torch.float64),
        "scalar": torch.randn((), generator=rng),
        "empty": torch.zeros(0, 4),
    }


LAYOUT, _ = split_lossy_and_exact(layout_of(model(0)))


def assert_same(a: dict[str, Tensor], b: dict[str, Tensor]) -> None:
    assert list(a) == list(b)
    for name, value in a.items():
        assert (value.dtype, value.shape) == (b[name].dtype, b[name].shape)
        assert torch.equal(value, b[name])


def encode_delta(
    codec: str, x: dict[str, Tensor], w: dict[str, Tensor], key: int
) -> bytes:
    delta = difference(x, w, LAYOUT)
    return ModelCodec(codec).encode(delta, {}, stream(0, key))[0]


class ReferenceChain:
    def __init__(self, tensors: dict[str, Tensor]) -> None:
        self.tensors = tensors
        self.links = []

    @property
    def end(self) -> int:
        return fingerprint(self.tensors)


def advance(chain: ReferenceChain, data: bytes, layout: Layout = LAYOUT) -> None:
    chain.links.append(StoredDelta(chain.end, data))
    chain.tensors = apply_delta(chain.tensors, data, layout)


def make_chain(
    codec: str, num_deltas: int
) -> tuple[ReferenceChain, list[dict[str, Tensor]]]:
    """Build a chain from similar models, and return it with all its references."""
    chain = ReferenceChain(model(0))
    found = [chain.tensors]
    for i in range(num_deltas):
        x = {k: v + (0.1 * model(i + 1)[k]).to(v.dtype) for k, v in model(0).items()}
        advance(chain, encode_delta(codec, x, chain.tensors, i))
        found.append(chain.tensors)
    return chain, found


@pytest.mark.parametrize("codec", CODECS)
def test_all_clients_hold_identical_references(codec: str) -> None:
    chain, references = make_chain(codec, 5)
    assert len({fingerprint(r) for r in references}) == 6
    for position, held in enumerate(references):
        for start in range(position + 1):  # redundant older links are harmless
            links = chain.links[start:]
            got = apply_links(held, fingerprint(held), links, chain.end)
            assert_same(got, chain.tensors)


def test_reference_converges_to_a_constant_model() -> None:
    x, chain = model(1), ReferenceChain(model(0))
    for i in range(30):
        advance(chain, encode_delta("*: natural()", x, chain.tensors, i))
    for name, value in x.items():
        eps = {torch.float16: 1e-3, torch.float32: 1e-6}.get(value.dtype, 1e-12)
        torch.testing.assert_close(chain.tensors[name], value, rtol=eps, atol=eps)


def test_a_half_precision_reference_keeps_its_dtype() -> None:
    x, w = model(1), model(0)
    data = encode_delta("*: ecsq(nmse=0.1)", x, w, 0)
    after = apply_delta(w, data, LAYOUT)
    delta = ModelCodec.decode(data, LAYOUT)
    assert delta["half"].dtype == torch.float32
    assert after["half"].dtype == torch.float16
    assert torch.equal(after["half"], (w["half"].float() + delta["half"]).half())
    assert_same(w, model(0))  # the input is not modified


def test_fingerprint_depends_on_values_shapes_names_and_order() -> None:
    found = {fingerprint(model(0))}
    for name, value in model(0).items():
        if value.numel():
            other = model(0)
            other[name] = torch.nextafter(
                value.double(), torch.full_like(value, 9.0).double()
            ).to(value.dtype)
            if value.dtype != torch.float64:
                other[name] = value.clone()
                other[name].reshape(-1)[0] = -other[name].reshape(-1)[0]
            found.add(fingerprint(other))
    w = model(0)["weight"]
    found.add(fingerprint(model(0) | {"weight": w.reshape(64, 32)}))
    found.add(fingerprint(dict(reversed(model(0).items()))))
    found.add(fingerprint({f"a{k}": v for k, v in model(0).items()}))
    found.add(fingerprint(model(0) | {"empty": torch.zeros(4, 0)}))
    assert len(found) == 1 + 4 + 4
    assert 0 not in found
    assert fingerprint({}) != 0
    assert fingerprint(model(0) | {"weight": w.T.contiguous().T}) in found


def test_a_reference_outside_the_chain_is_rejected() -> None:
    chain, references = make_chain("*: topk(fraction=0.2)", 3)
    unknown = model(5)
    with pytest.raises(ProtocolError, match="one of the 4 reference models"):
        apply_links(unknown, fingerprint(unknown), chain.links, chain.end)
    # A known fingerprint with the wrong tensors is detected after the deltas.
    with pytest.raises(ProtocolError, match="after applying the deltas"):
        apply_links(unknown, fingerprint(references[0]), chain.links, chain.end)


def test_corrupted_links_are_rejected() -> None:
    chain, references = make_chain("*: topk(fraction=0.2)", 2)
    first, second = chain.links
    cut = [StoredDelta(first.before, first.data[:-1]), second]
    with pytest.raises(WireError):
        apply_links(references[0], first.before, cut, chain.end)
    doubled = [first, StoredDelta(second.before, first.data)]
    with pytest.raises(ProtocolError, match="reference is corrupted"):
        apply_links(references[0], first.before, doubled, chain.end)


def test_the_number_and_the_size_of_stored_links_are_bounded() -> None:
    store = ReferenceStore()
    for i in range(300):
        store.add(
            Reference(
                i + 1, 8, parent=i, link=StoredDelta(i, bytes(10)), is_replayable=True
            )
        )
    assert len(store.find_path(0, message.MAX_LINKS)) == message.MAX_LINKS
    assert store.find_path(0, message.MAX_LINKS + 1) is None
    store.release_links(held=[5], unanswered=[9], max_bytes=25)
    assert [i for i, kept in store.references.items() if kept.link] == [9, 299, 300]
    assert list(store.references) == [5, 9, 299, 300]


def test_a_repeated_reference_uses_its_latest_position() -> None:
    tensors = {"w": torch.zeros(64)}
    layout = layout_of(tensors)
    chain = ReferenceChain(tensors)
    for step in (1.0, -1.0, 2.0):
        delta = {"w": torch.zeros(64)}
        delta["w"][3] = step
        data, _ = ModelCodec("*: topk(k=1)").encode(delta, {}, stream(0))
        advance(chain, data, layout)
    assert chain.links[0].before == chain.links[2].before
    got = apply_links(tensors, fingerprint(tensors), chain.links, chain.end)
    assert_same(got, chain.tensors)


@pytest.mark.parametrize(("size", "num_decodings"), [(1000, 1), (250_001, 3)])
def test_clients_in_one_process_decode_a_small_delta_once(
    size: int, num_decodings: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    delta = {"w": torch.rand(size, generator=torch.Generator().manual_seed(74))}
    data, _ = ModelCodec("identity()").encode(delta, {}, stream(0))
    decode = Mock(wraps=iter_update)
    monkeypatch.setattr("fl_lowrank.downlink.delta.iter_update", decode)
    for value in (0.0, 1.0, 0.0):
        found = apply_delta({"w": torch.full((size,), value)}, data, layout_of(delta))
        assert torch.equal(found["w"], delta["w"] + value)
        found["w"].zero_()  # local training must not reach the next client
    assert decode.call_count == num_decodings
