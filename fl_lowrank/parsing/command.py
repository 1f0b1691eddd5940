"""Lenient parsing of command-line flags and values, for `argparse`."""

import re
import sys
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable, Collection, Sequence
from typing import Any

from . import names, numbers

#: Matches a flag. Pasted commands often have a dash instead of two hyphens.
_FLAG = re.compile(
    r"(?:--|[\u2010-\u2015\u2212]-?){1,2}([a-z][\w-]*)(=.*)?", re.I | re.S
)


class Parser(ArgumentParser):
    """An argument parser that answers an unknown flag with the closest known one."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse the arguments, and exit with one line if a flag is unknown."""
        found, others = super().parse_known_args(args, namespace)
        for word in others:
            if word.startswith("--"):
                flags = [x for action in self._actions for x in action.option_strings]
                self.reject_name("flag", word.partition("=")[0], flags)
        return found, others

    def reject_name(self, kind: str, name: str, known: Collection[str]) -> None:
        """Exit with one line that suggests the closest known name."""
        hint = names.suggest_name(name, known)
        hint += "See --help." if hint else "see --help."
        self.exit(2, f"{self.prog}: error: unknown {kind} {name}; {hint}\n")


def normalize_flags(arguments: Sequence[str] | None = None) -> list[str]:
    """Normalize the flags in ``arguments``, which defaults to ``sys.argv[1:]``.

    A normalized flag is lower case, starts with ``--`` and joins words with ``-``.
    """
    found = []
    for argument in sys.argv[1:] if arguments is None else arguments:
        flag = _FLAG.fullmatch(argument)
        if flag is None:
            found.append(argument)
        else:
            name = flag[1].lower().replace("_", "-")
            found.append(f"--{name}{flag[2] or ''}")
    return found


def parse_float(text: str) -> float:
    """Parse a number; for use as an `argparse` type."""
    return _read(numbers.parse_float, text)


def parse_int(text: str) -> int:
    """Parse an integer; for use as an `argparse` type."""
    return _read(numbers.parse_int, text)


def bits_per_second(text: str) -> float:
    """Parse a bandwidth such as ``20Mbit``; for use as an `argparse` type."""
    return _read(numbers.bits_per_second, text)


def one_of(choices: Collection[str]) -> Callable[[str], str]:
    """Return an `argparse` type that maps alternative spellings to a choice."""
    return lambda text: names.find(text, choices) or text


def _read[Value](read: Callable[[str], Value], text: str) -> Value:
    try:
        return read(text)
    except ValueError as error:
        msg = f"found {text!r}; {error}"
        raise ArgumentTypeError(msg) from None
