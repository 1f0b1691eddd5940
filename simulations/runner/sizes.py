"""Combine the methods of ``--uplink`` with the sizes of ``--uplink-bytes``."""

import re
from collections.abc import Sequence

from fl_lowrank.defaults import AUTO, is_auto
from fl_lowrank.errors import CompressionError
from fl_lowrank.parsing import numbers
from fl_lowrank.parsing.characters import unquoted
from fl_lowrank.parsing.templates import parse_template
from fl_lowrank.parsing.values import is_none

from ..errors import SimulationError
from ..experiments.sizes import SizedUplink
from .request import join_lists

_MAX_BYTES = 10**12
#: A ``?`` that ends a setting; in the pattern of a rule, it is a wildcard.
_PLACEHOLDER = re.compile(r"[=:(,]\s*\?\s*[,)]")


def read_template(text: str) -> str | None:
    """Return the canonical form of an uplink with a ``?``; None if it has none."""
    if not _PLACEHOLDER.search(text):
        return None
    try:
        template = parse_template(unquoted(text))
    except CompressionError as error:
        reason = str(error).removeprefix("spec: ")
        raise SimulationError(f"--uplink: {reason}") from error
    return None if template is None else str(template)


def expand_uplinks(
    uplinks: Sequence[str], sizes: Sequence[str], stored: Sequence[str]
) -> list[str]:
    """Return a command's uplinks, with one `SizedUplink` for each method and size.

    If the command names no sizes or no uplinks, those of the `stored` uplinks apply.
    """
    earlier = [sized for sized in map(SizedUplink.parse, stored) if sized]
    targets = join_lists([_parse_size(text) for text in sizes], ())
    if targets and not uplinks:
        uplinks = join_lists([sized.method for sized in earlier], ()) or [AUTO]
    targets = targets or join_lists([sized.num_bytes for sized in earlier], ())
    if not targets:
        if template := next(filter(read_template, uplinks), None):
            raise SimulationError(
                f"--uplink {template}: the ? needs a size; add --uplink-bytes 2kB, or "
                "write a number."
            )
        return list(uplinks)
    methods = [x for x in uplinks if not is_none(x) and parse_template(x)]
    if sizes and not methods:
        raise SimulationError(
            "--uplink-bytes: expected an --uplink with a ?, or auto, found neither; "
            'write for example --uplink "topk(fraction=?)".'
        )
    fixed = [uplink for uplink in uplinks if uplink not in methods]
    if methods and None in targets:
        fixed.append(AUTO)  # its runs give the size
    sized = [str(SizedUplink(method, size)) for size in targets for method in methods]
    return join_lists(fixed, sized)


def _parse_size(text: str) -> int | None:
    """Parse a value of ``--uplink-bytes``; None stands for the default's size."""
    if is_auto(text):
        return None
    expected = f"--uplink-bytes: expected a size such as 2kB, or auto, found {text!r}"
    try:
        size = numbers.parse_int(text, of_bytes=True)
    except ValueError as error:
        raise SimulationError(f"{expected}; {error}.") from None
    if not 0 < size <= _MAX_BYTES:
        raise SimulationError(f"{expected}.")
    return size
