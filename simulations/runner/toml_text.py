"""Format run configs as the TOML that Flower reads."""

from collections.abc import Mapping
from typing import Any

from ..errors import SimulationError


def to_toml(config: Mapping[str, Any]) -> str:
    """Format a run config as one line for ``flwr run --run-config``.

    Rejects strings that TOML cannot represent, such as file names that are not valid
    Unicode.
    """
    return " ".join(f"{key}={format_value(key, v)}" for key, v in config.items())


def format_value(key: str, value: str | float) -> str:
    """Format a TOML value, with Unicode escapes for all special characters.

    Flower ends a string at the first quotation mark, even at one escaped with a
    backslash.
    """
    if not isinstance(value, str):
        return repr(value).lower()  # TOML's spelling of true, 1e-05 and inf
    if any("\ud800" <= character <= "\udfff" for character in value):
        raise SimulationError(
            f"run config: {key} must be valid Unicode, found {value!r}: rename the "
            "file or folder."
        )
    return f'"{"".join(map(_escaped, value))}"'


def _escaped(character: str) -> str:
    is_plain = " " <= character <= "~" and character not in '"\\'
    return character if is_plain else f"\\U{ord(character):08X}"
