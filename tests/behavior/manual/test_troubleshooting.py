"""The messages that docs/reference/troubleshooting.md quotes exist in the source."""

import ast
import re

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import ProtocolError
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.sources import ROOT, list_nodes

PAGE = ROOT / "docs" / "reference" / "troubleshooting.md"
#: The rows of a table whose first column has the heading "Message".
_TABLE = re.compile(r"^\| Message \|.*\n\|---.*\n((?:\|.*\n)+)", re.MULTILINE)


def quoted_fragments() -> list[str]:
    """Return the quoted messages, split at each "..." that stands for a value."""
    page = PAGE.read_text(encoding="utf-8")
    cells = [row.split("|")[1] for t in _TABLE.findall(page) for row in t.splitlines()]
    quotes = [quote for cell in cells for quote in re.findall(r"`([^`]+)`", cell)]
    return [part.strip() for quote in quotes for part in quote.split("...")]


def source_strings() -> str:
    """Return all string literals of the library except docstrings, one per line."""
    strings = []
    for package in ("fl_lowrank", "clients", "strategies"):
        for path in (ROOT / package).rglob("*.py"):
            nodes = list_nodes(path.read_text(encoding="utf-8"))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            strings += [
                node.value
                for node in nodes
                if isinstance(node, ast.Constant)
                and isinstance(node.value, str)
                and node not in docstrings
            ]
    return "\n".join(strings)


def test_quoted_messages_exist_in_the_source() -> None:
    fragments, source = quoted_fragments(), source_strings()
    assert fragments
    missing = [fragment for fragment in fragments if fragment not in source]
    assert not missing, "update these quotes in docs/reference/troubleshooting.md"


def test_a_forgotten_mod_gives_the_quoted_errors(caplog):
    app = ClientApp()
    app.train()(lambda message, context: message.content["arrays"])
    with pytest.raises(ProtocolError) as raised:
        Compressed(FedAvg()).start(LoopbackGrid(app, 2), ArrayRecord([np.ones(4)]))

    page = PAGE.read_text(encoding="utf-8")
    (row,) = (line for line in page.splitlines() if "lacks the mod" in line)
    on_clients, on_server = re.findall(r"`([^`]+)`", row.split("|")[1])
    assert on_clients in caplog.text
    assert on_server in str(raised.value)
