"""A large delta is applied without spare copies, and leaves its reference intact."""

import tracemalloc

import pytest
import torch

from fl_lowrank.downlink.delta import add_change
from fl_lowrank.model.lazy import Deferred, TensorStore, from_sources
from fl_lowrank.runtime.blocks import write_block
from fl_lowrank.wire.payloads import layout_of


def measure_peak(function):
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ["in RAM", "view", "on disk"])
def test_a_change_takes_one_new_array_and_leaves_the_reference(name):
    x = torch.ones(1 << 21)
    layout = layout_of({name: x})
    stored = TensorStore(layout, to_disk=True).add(x)
    reference = from_sources(
        {"in RAM": x, "view": Deferred(layout[name], lambda: x), "on disk": stored}
    )
    assert (
        x.nbytes
        <= measure_peak(lambda: add_change(reference, name, x, {name: 0.5}))
        < 1.5 * x.nbytes
    )
    assert (add_change(reference, name, x, {}) == 2.0).all()
    assert (reference[name] == 1.0).all()


def test_a_stored_link_is_read_without_a_second_copy():
    data = bytes(range(256)) * 4096
    block = write_block(memoryview(data))
    assert measure_peak(lambda: bytes(block)) < 1.5 * len(data)
    assert bytes(block) == data
