"""Command options, declared once with their default, help text, range and choices.

Settings are frozen dataclasses whose fields are created by `option`. The run config,
the command-line flags and all validation are derived from these declarations.
"""

import argparse
import dataclasses
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, ClassVar, get_type_hints

from fl_lowrank.errors import CompressionError
from fl_lowrank.parsing import values
from fl_lowrank.parsing.characters import unquoted

from ..errors import SimulationError, match_name
from .sources import is_source

_OUT = "out"


@dataclasses.dataclass(frozen=True)
class Option:
    """A declared option.

    `key` is the field name with hyphens. A number must lie between `least` and `most`.
    A string must be one of `choices`; without choices, `read` normalizes it. With
    `allows_source`, a string may also name the user's own file or module.
    """

    key: str
    kind: type
    default: Any
    help: str
    least: float
    most: float
    choices: Collection[str]
    read: Callable[[str], str]
    allows_source: bool

    def converted(self, value: Any, who: str) -> Any:
        """Convert user input to the option's type; `who` prefixes error messages."""
        try:
            if self.kind is float:
                return values.parse_float(who, self.key, value)
            if self.kind is int:
                return values.parse_int(who, self.key, value)
            if isinstance(value, bool) or not isinstance(value, str | int | float):
                msg = f"{self.key} must be a string, found {value!r}."
                raise SimulationError(f"{who}: {msg}")
            text = unquoted(str(value))
            if self.choices:
                return self._match_choice(text)
            return self.read(text)
        except CompressionError as error:
            why = str(error).removeprefix(f"{who}: ").removeprefix("spec: ")
            raise SimulationError(f"{who}: {why}") from error

    def check(self, value: Any, name: str) -> None:
        """Reject a value that is out of range or not a valid choice.

        `name` is the option's name in the error message.
        """
        if self.kind is str:
            if self.choices and value not in self.choices:
                self._match_choice(value)
        elif not self.least <= value <= self.most or not math.isfinite(value):
            wanted = f"from {self.least:g} to {self.most:g}"
            if self.most == math.inf:
                wanted = f"at least {self.least:g}"
            raise SimulationError(f"{name} must be {wanted}, found {value!r}.")

    def _match_choice(self, text: str) -> str:
        if not self.allows_source:
            return match_name(self.choices, text, self.key)
        if is_source(text):
            return text
        try:
            return match_name(self.choices, text, self.key)
        except SimulationError as error:
            raise SimulationError(f"{error} {self.help}") from error


def option(
    default: Any,
    meaning: str,
    *,
    least: float = -math.inf,
    most: float = math.inf,
    choices: Collection[str] = (),
    read: Callable[[str], str] = str,
    allows_source: bool = False,
) -> Any:
    """Declare an option as a field of `Options`; `meaning` is its help text."""
    metadata = {"help": meaning, "least": least, "most": most}
    metadata |= {"choices": choices, "read": read, "allows_source": allows_source}
    return dataclasses.field(default=default, metadata=metadata)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
    """Base class of settings, which are validated on construction."""

    #: Template for an option's name in error messages; the key replaces the braces.
    named: ClassVar[str] = "--{}"
    _declared: ClassVar[Mapping[str, Option]]

    def __post_init__(self) -> None:
        for key, one in self.declared().items():
            one.check(getattr(self, key.replace("-", "_")), self.named.format(key))

    @classmethod
    def declared(cls) -> Mapping[str, Option]:
        """Return all options by key."""
        if "_declared" not in vars(cls):
            kinds = get_type_hints(cls)
            cls._declared = {
                (key := f.name.replace("_", "-")): Option(
                    key, kinds[f.name], f.default, **f.metadata
                )
                for f in dataclasses.fields(cls)
            }
        return cls._declared

    @classmethod
    def converted(cls, key: str, value: Any) -> Any:
        """Convert user input for a key to the type of its field."""
        who = cls.named.format(key).removesuffix(f": {key}")
        return cls.declared()[key].converted(value, who)

    @classmethod
    def fields_in(cls, found: argparse.Namespace) -> dict[str, Any]:
        """Return the fields that were given on the command line, converted."""
        return {
            key.replace("-", "_"): cls.converted(key, text)
            for key, text in given_flags(found, cls).items()
        }

    def to_run_config(self) -> dict[str, Any]:
        """Return all values by run config key, for Flower and the result files."""
        return {name.replace("_", "-"): value for name, value in vars(self).items()}


def add_flags(
    parser: argparse.ArgumentParser,
    title: str,
    settings: type[Options],
    keys: Collection[str] = (),
    **more: Any,
) -> None:
    """Add a group of flags: for `keys`, or else for each option except `out`."""
    group = parser.add_argument_group(title)
    for key in keys or settings.declared():
        if key != _OUT:  # which the commands set per run
            one = settings.declared()[key]
            description = one.help
            if one.choices:
                start = "Built in are" if one.allows_source else "One of"
                description += f" {start} {', '.join(one.choices)}."
            group.add_argument(
                f"--{key}",
                metavar=one.kind.__name__.upper(),
                help=f"{description} (default: {one.default!r})".replace("%", "%%"),
                **more,
            )


def given_flags(found: argparse.Namespace, settings: type[Options]) -> dict[str, Any]:
    """Return the raw values of the flags of `add_flags` that were given, by key."""
    texts = {
        key: getattr(found, key.replace("-", "_"))
        for key in settings.declared()
        if key != _OUT
    }
    return {key: text for key, text in texts.items() if text is not None}
