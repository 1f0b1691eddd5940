"""The example and the version in docs/development/wire-format.md are true."""

import json
import re

import torch

from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.reference_model import apply_links, fingerprint
from fl_lowrank.wire.keys import PROTOCOL_VERSION
from tests.support.sources import ROOT

PAGE = (ROOT / "docs" / "development" / "wire-format.md").read_text("utf-8")


def test_the_example_decodes_to_the_stated_model() -> None:
    listing, stated = re.findall(r"```\w+\n(.*?)```", PAGE, re.DOTALL)
    sent = Broadcast.unpack(bytes.fromhex(re.sub("#.*", "", listing)))
    held = {"weight": torch.ones(4, 2), "bias": torch.ones(2)}
    model = apply_links(held, fingerprint(held), sent.links, sent.reference)
    assert {name: x.tolist() for name, x in model.items()} == json.loads(stated)


def test_the_page_names_the_protocol_version() -> None:
    assert f"speak protocol version {PROTOCOL_VERSION} " in PAGE
