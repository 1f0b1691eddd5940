"""Decoding the payload of any compressor."""

from unittest.mock import Mock

import pytest
import torch

from fl_lowrank import Compressor, Natural, rng
from fl_lowrank.compressors import decoders
from tests.support.instances import INSTANCES

X = rng.stream(3).normal(24, 40)


@pytest.mark.parametrize("compressor", INSTANCES, ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_the_sender_reconstructs_what_the_receiver_decodes(
    compressor: Compressor, dtype: torch.dtype
) -> None:
    state = compressor.init(tuple(X.shape))
    payload, _ = compressor.encode(X.to(dtype), state, rng.stream(0))
    torch.testing.assert_close(decoders.decode_alone(payload), decoders.decode(payload))


def test_the_sender_decodes_its_payload_once(monkeypatch: pytest.MonkeyPatch) -> None:
    payload, _ = Natural().encode(X, {}, rng.stream(0))
    decoder = decoders.DECODERS[payload.kind]
    decode = Mock(wraps=decoder.decode)
    monkeypatch.setattr(decoder, "decode", decode)
    decoders.decode_alone(payload)
    assert decode.call_count == 1
