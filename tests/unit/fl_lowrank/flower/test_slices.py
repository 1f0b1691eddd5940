"""Which arrays of a reply count as the leading slices of the received arrays."""

import numpy as np
import pytest

from fl_lowrank.flower.model import Model
from fl_lowrank.flower.slices import cut_model, find_slices
from tests.support.small_runs import record_of

START, CHANGE = np.random.default_rng(0).normal(size=(2, 40, 30)).astype("f4")


@pytest.mark.parametrize("shape", [(20, 15), (40, 15), (20, 30), (39, 30)], ids=str)
def test_a_slice_may_keep_any_dimension_whole(shape):
    rows, columns = shape
    received = Model({"": record_of(w=START)})
    trained = (START + 0.05 * CHANGE)[:rows, :columns]
    slices = find_slices(received, Model({"": record_of(w=trained)}))
    assert {name: layout.shape for name, layout in slices.items()} == {"w": shape}
    found = cut_model(received, slices).views["w"]
    np.testing.assert_array_equal(found, START[:rows, :columns])


@pytest.mark.parametrize("shape", [(40, 30), (41, 15), (20,)], ids=str)
def test_a_whole_or_larger_or_reshaped_array_is_no_slice(shape):
    returned = Model({"": record_of(w=np.resize(START, shape))})
    assert not find_slices(Model({"": record_of(w=START)}), returned)
