"""A Python that was built without libzstd gets an error that says what to install."""

import importlib.util
import sys

import pytest

from fl_lowrank.codecs import huffman


def test_the_error_names_the_library(monkeypatch):
    monkeypatch.delattr("compression.zstd")
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    module = importlib.util.module_from_spec(huffman.__spec__)
    with pytest.raises(ImportError, match=r"without libzstd\. Install .*libzstd-dev"):
        huffman.__spec__.loader.exec_module(module)
