"""Contract tests for compressors, including custom ones.

Each property, called a *law* in the API, is tested by a function
``check_<law>(compressor, shape, dtype, device)``. It returns nothing on success, and
otherwise raises an `AssertionError` that names the compressor, the tensor and the
violation. `check_all` runs all checks and reports all failures together::

    from fl_lowrank.tools import checks
    checks.check_all(MyCompressor(bits=3))
    checks.check_guarantee_on(MyCompressor(bits=3), update["conv1.weight"])

Each check also registers the compressor's class, see `fl_lowrank.register`.
"""

from .additive import check_add_equals_sum_of_decodes
from .domain import (
    check_handles_scalar_empty_and_one,
    check_large_and_tiny_numbers,
    check_rejects_nan_and_inf,
    check_zero_maps_to_zero,
)
from .examples import DTYPES, SHAPES
from .form import (
    check_accumulate_equals_sum_of_decodes,
    check_decodes_from_bytes_alone,
    check_guarantee_is_stated,
    check_input_untouched,
    check_keeps_shape_and_dtype,
    check_same_rng_same_bytes,
    check_text_rebuilds_it,
)
from .guarantees import check_guarantee_on
from .sizes import byte_bound, check_bytes_below_stated_bound
from .state import (
    check_state_is_flat_and_stable_in_shape,
    check_state_that_no_longer_fits_restarts,
)
from .statistics import (
    check_contraction_below_1_minus_delta,
    check_norm_nonincreasing,
    check_scaling_equivariant,
    check_second_moment_below_zeta,
    check_unbiased_within_5_sigma,
    check_variance_is_not_zero_off_grid,
)
from .suite import (
    LAWS,
    SHAPELESS_LAWS,
    STATISTICAL_LAWS,
    Law,
    check_all,
    check_law,
    grid,
)

__all__ = [
    "DTYPES",
    "LAWS",
    "SHAPELESS_LAWS",
    "SHAPES",
    "STATISTICAL_LAWS",
    "Law",
    "byte_bound",
    "check_accumulate_equals_sum_of_decodes",
    "check_add_equals_sum_of_decodes",
    "check_all",
    "check_bytes_below_stated_bound",
    "check_contraction_below_1_minus_delta",
    "check_decodes_from_bytes_alone",
    "check_guarantee_is_stated",
    "check_guarantee_on",
    "check_handles_scalar_empty_and_one",
    "check_input_untouched",
    "check_keeps_shape_and_dtype",
    "check_large_and_tiny_numbers",
    "check_law",
    "check_norm_nonincreasing",
    "check_rejects_nan_and_inf",
    "check_same_rng_same_bytes",
    "check_scaling_equivariant",
    "check_second_moment_below_zeta",
    "check_state_is_flat_and_stable_in_shape",
    "check_state_that_no_longer_fits_restarts",
    "check_text_rebuilds_it",
    "check_unbiased_within_5_sigma",
    "check_variance_is_not_zero_off_grid",
    "check_zero_maps_to_zero",
    "grid",
]
