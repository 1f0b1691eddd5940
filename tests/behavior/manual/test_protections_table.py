"""The table and the limits on the manual's page of presets match the code."""

from fl_lowrank.defaults import (
    DEFAULT_UPLINK,
    MAX_FLOOR_RATIO,
    MAX_SMALL_ENTRIES,
    SIZE_FLOOR,
)
from fl_lowrank.downlink.precision import MIN_MODEL_BYTES
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing.scheduled import parse_scheduled
from tests.manual.protections_table import PAGE, render


def test_the_table_of_protections_is_up_to_date():
    page = PAGE.read_text(encoding="utf-8")
    assert "| `precise` |" in page
    assert page == render(), "run python -m tests.manual.protections_table"


def test_the_limits_in_the_text_are_those_of_the_code():
    page = " ".join(PAGE.read_text(encoding="utf-8").split())
    ratio = ModelCodec(parse_scheduled(DEFAULT_UPLINK).at(1)).shared_compressor.ratio
    num_weights = SIZE_FLOOR / ratio / 4  # of four bytes each
    assert f"aims at {SIZE_FLOOR:,} bytes or more" in page
    assert f"at most {MAX_FLOOR_RATIO:.0%} of the model's size" in page
    assert f"Models of {num_weights:,.0f} or more float32 weights" in page
    assert f"A model below {MIN_MODEL_BYTES / 1000:.0f} kB" in page
    assert f"at most {MAX_SMALL_ENTRIES:,} floating-point entries" in page
