"""Parse the command line alone, without a look at the result folder."""

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from fl_lowrank.parsing.command import normalize_flags

from ..common.command import output_folder
from .flags import build_parser, match_experiment, read_settings

#: The flags that a resume takes from the stored request, unless they are given again.
_STORED_FLAGS = ("engine", "num_jobs", "num_gpus_per_client", "ray_address")


@dataclass(frozen=True)
class Command:
    """A parsed command line.

    Attributes
    ----------
    words : Sequence of str
        The arguments of the command.
    found : argparse.Namespace
        The value of each flag, or its default.
    root : Path
        The result folder.
    names_experiment : bool
        Whether the command names its experiment.
    given_flags : Mapping[str, Any]
        The flags that a request stores, as far as the command gives them.
    default_flags : Mapping[str, Any]
        The defaults of all flags that a request stores.
    """

    words: Sequence[str]
    found: argparse.Namespace
    root: Path
    names_experiment: bool
    given_flags: Mapping[str, Any]
    default_flags: Mapping[str, Any]

    @property
    def imports(self) -> list[str]:
        """The modules and files of ``--import``."""
        return list(getattr(self.found, "import"))

    @cached_property
    def settings(self) -> Mapping[str, list[Any]]:
        """The given values by run config key; import custom compressors first."""
        return read_settings(self.found)


def parse_command(argv: Sequence[str] | None) -> Command:
    """Parse the arguments, and tell the given flags from their defaults."""
    words, parser = normalize_flags(argv), build_parser()
    found = parser.parse_args(words)
    root = output_folder(found, match_experiment(found.experiment))
    defaults = {flag: parser.get_default(flag) for flag in _STORED_FLAGS}
    parser.set_defaults(experiment=None, **dict.fromkeys(_STORED_FLAGS))
    named = vars(parser.parse_args(words))
    given = {flag: named[flag] for flag in _STORED_FLAGS if named[flag] is not None}
    return Command(words, found, root, named["experiment"] is not None, given, defaults)
