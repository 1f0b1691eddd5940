"""The list of contract checks, their shapes and dtypes, and functions to run them."""

import math
from collections.abc import Callable, Iterable, Iterator

import torch

from ...compressors.plugins import register_parts
from ...types import Compressor, Shape
from . import additive, domain, form, sizes, state, statistics
from .examples import DTYPES, SHAPES, ContractError, report_exceptions
from .guarantees import FEW_ENTRIES

type Law = Callable[[Compressor, Shape, torch.dtype, torch.device | str], None]

#: Checks that run on every combination of shape and dtype.
LAWS: tuple[Law, ...] = (
    form.check_text_rebuilds_it,
    form.check_guarantee_is_stated,
    form.check_decodes_from_bytes_alone,
    form.check_keeps_shape_and_dtype,
    form.check_input_untouched,
    form.check_same_rng_same_bytes,
    state.check_state_is_flat_and_stable_in_shape,
    state.check_state_that_no_longer_fits_restarts,
    domain.check_zero_maps_to_zero,
    domain.check_handles_scalar_empty_and_one,
    domain.check_rejects_nan_and_inf,
    domain.check_large_and_tiny_numbers,
    form.check_accumulate_equals_sum_of_decodes,
    additive.check_add_equals_sum_of_decodes,
    sizes.check_bytes_below_stated_bound,
    statistics.check_norm_nonincreasing,
    statistics.check_scaling_equivariant,
    statistics.check_variance_is_not_zero_off_grid,
)
SHAPELESS_LAWS = (
    form.check_text_rebuilds_it,
    domain.check_handles_scalar_empty_and_one,
)
#: Checks that average over many draws, and so run on only a few shapes.
STATISTICAL_LAWS: tuple[Law, ...] = (
    statistics.check_unbiased_within_5_sigma,
    statistics.check_second_moment_below_zeta,
    statistics.check_contraction_below_1_minus_delta,
)


def grid(
    law: Law, shapes: Iterable[Shape] = SHAPES, dtypes: Iterable[torch.dtype] = DTYPES
) -> Iterator[tuple[Shape, torch.dtype]]:
    """Yield the shapes and dtypes on which a check runs.

    Checks that ignore the shape, or choose their own, run on one shape. Statistical
    checks use shapes large enough for means to be nearly normal: the first and last
    such shape in float32, and the last in other dtypes. The check of extreme values
    uses these two shapes and the first of all shapes.
    """
    shapes = list(shapes)
    many = [s for s in shapes if math.prod(s) >= FEW_ENTRIES]
    ends = many[:: max(len(many) - 1, 1)]
    if law in SHAPELESS_LAWS:
        shapes = shapes[:1]
    elif law is domain.check_large_and_tiny_numbers:
        shapes = list(dict.fromkeys([*shapes[:1], *ends]))
    elif law in STATISTICAL_LAWS:
        shapes = ends
    for shape in shapes:
        for dtype in dtypes:
            everywhere = law not in STATISTICAL_LAWS or dtype == torch.float32
            if everywhere or shape == shapes[-1]:
                yield shape, dtype


def check_law(
    law: Law,
    compressor: Compressor,
    shapes: Iterable[Shape] = SHAPES,
    dtypes: Iterable[torch.dtype] = DTYPES,
    device: torch.device | str = "cpu",
) -> list[str]:
    """Run one check on its shapes and dtypes, and return a line for each failure."""
    register_parts(compressor, strict=False)
    failures = []
    for shape, dtype in grid(law, shapes, dtypes):
        try:
            with report_exceptions(compressor, shape, dtype):
                law(compressor, shape, dtype, device)
        except ContractError as error:
            failures.append(f"{law.__name__}: {error}")
    return failures


def check_all(
    compressor: Compressor,
    shapes: Iterable[Shape] = SHAPES,
    dtypes: Iterable[torch.dtype] = DTYPES,
    device: torch.device | str = "cpu",
    except_laws: Iterable[Law] = (),
) -> None:
    """Run all contract checks on a compressor, and report all failures together.

    On success, a confirmation is printed.

    Parameters
    ----------
    compressor : Compressor
        The compressor to test.
    shapes, dtypes, device
        Shapes, dtypes and device of the tests.
    except_laws : iterable of functions
        Checks to skip, such as `check_scaling_equivariant` for a compressor with an
        absolute threshold.

    Raises
    ------
    AssertionError
        If any check fails or the compressor raises an exception, with one line for each
        check, shape and dtype.
    """
    skipped = set(except_laws)
    shapes, dtypes = list(shapes), list(dtypes)
    laws = [law for law in (*LAWS, *STATISTICAL_LAWS) if law not in skipped]
    failures = [
        line
        for law in laws
        for line in check_law(law, compressor, shapes, dtypes, device)
    ]
    if failures:
        msg = f"{compressor} breaks its contract:\n" + "\n".join(failures)
        raise AssertionError(msg)
    print(f"{compressor} keeps its contract: all {len(laws)} checks passed")
