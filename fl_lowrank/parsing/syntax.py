"""Recursive-descent parser for spec strings such as ``topk(fraction=0.01)``.

::

    chain   := call (">>" call)*
    call    := name ["(" [setting ("," setting)* [","]] ")"]
    setting := [name "="] value
    value   := number | word | quoted text | chain

Common alternative spellings are accepted: see `characters`, `names` and `numbers`; also
``:`` for ``=``, other kinds of brackets, and ``->``, ``|`` or ``»`` for ``>>``. The
class named by a call defines its valid settings. Every syntax tree prints in one
canonical form.

A schedule (see `schedules`) may appear wherever a value or a compressor may. Spec
strings come from the network, so they are never evaluated, and their length and nesting
depth are limited.

Python's `ast` is not used because it cannot parse input such as
``topk(1%) -> natural``, and its errors do not say what is missing.
"""

import re
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import MISSING, dataclass, replace
from itertools import takewhile
from typing import NoReturn

from ..errors import SpecError
from ..schedules import SCHEDULES, Schedule
from ..types import format_setting
from ..wire.payloads import MAX_DEPTH
from . import names, numbers
from .characters import normalize_characters, unquoted
from .values import Setting, settings_of

MAX_LENGTH = 4096
_TOKEN = re.compile(
    r"\s*(?:"
    # Anything that starts like a number; `numbers` validates it.
    r"(?P<number>[-+]?\.?\d(?:(?<=e)[-+](?=\d)|[\w.%]|\s*/\s*(?=\d)"
    r"|\ (?=\d{3}(?![\w.])|%|(?:[kmg]i?)?b(?:ytes?)?\b))*)"
    r"|(?P<name>[a-z_](?:\w|-(?=\w))*)"
    r"|(?P<text>\"[^\"]*\"|'[^']*')"
    r"|(?P<then>[-=]?>\s*>?|[|»→])"
    r"|(?P<opening>[(\[{])|(?P<closing>[)\]}])|(?P<comma>,)|(?P<equals>[=:])"
    r"|(?P<unknown>\S))",
    re.ASCII | re.IGNORECASE,
)
_COMMENT = re.compile(r"(\"[^\"\n]*\"|'[^'\n]*')|(?:^|(?<=\s))#.*", re.MULTILINE)
#: The setting for which every chain is parsed: one that takes a compressor.
_COMPRESSOR = Setting(
    "spec", "compressor", frozenset({"Compressor"}), MISSING, (), False
)


@dataclass(frozen=True)
class Call:
    """A name with its settings, which are numbers, strings, bools or syntax trees."""

    name: str
    settings: tuple[tuple[str, object], ...]

    def __str__(self) -> str:
        given = (f"{key}={format_setting(value)}" for key, value in self.settings)
        return f"{self.name}({', '.join(given)})"


@dataclass(frozen=True)
class Chain:
    """``first >> rest``."""

    first: object
    rest: object

    def __str__(self) -> str:
        return f"{self.first} >> {self.rest}"


def check_length(text: object, example: str = "f16()") -> None:
    """Check that a spec string is a string and is not too long.

    ``example`` is a valid spec string to show in the error message.

    Raises
    ------
    SpecError
        If the value is not a string, or has more than `MAX_LENGTH` characters.
    """
    if not isinstance(text, str):
        kind = type(text).__name__
        msg = (
            f"spec: expected a spec string, found a {kind}: {text}; write for example "
            f"{example!r}"
        )
        raise SpecError(msg)
    if len(text) > MAX_LENGTH:
        msg = (
            f"spec: expected at most {MAX_LENGTH} characters, found {len(text)} "
            "characters; use wildcards to shorten rules"
        )
        raise SpecError(msg)


class Parser:
    """Single-pass parser for one spec string.

    Parameters
    ----------
    text : str
        The spec string, as the user wrote it.
    classes : Mapping[str, type]
        The dataclasses that can be called, by name.
    what, example : str
        For error messages: a noun for these classes, and a valid spec string.
    who : str
        Name of the setting or class with which error messages begin.
    """

    def __init__(
        self,
        text: str,
        classes: Mapping[str, type],
        what: str,
        example: str,
        who: str = "spec",
    ) -> None:
        check_length(text, example)
        # Replace comments with spaces, so that error positions remain correct.
        bare = _COMMENT.sub(
            lambda found: found[1] or " " * len(found[0]),
            unquoted(normalize_characters(text)),
        )
        self.text = unquoted(bare)
        if self.text.startswith("{") and self.text.endswith("}"):  # as in JSON
            self.text = self.text[1:-1].strip()
        self.at = 0
        self._classes = classes
        self._what = what
        self._example = example
        self._who = who

    def fail(self, why: str) -> NoReturn:
        """Raise `SpecError`, pointing to the next token."""
        rest = self.text[self.at :].lstrip()
        at = len(self.text) - len(rest)
        place = f"character {at + 1} ({rest[:12]!r})" if rest else "its end"
        msg = (
            f"{self._who}: cannot parse {self.text[:200]!r} at {place}: {why}; write "
            f"for example {self._example!r}"
        )
        raise SpecError(msg)

    def peek(self) -> tuple[str, str]:
        """Return the kind and the text of the next token, without consuming it."""
        found = _TOKEN.match(self.text, self.at)
        if found is None or found.lastgroup is None:
            return "end", ""
        return found.lastgroup, found[found.lastgroup]

    def accept(self, kind: str) -> str:
        """Consume the next token if it has this kind; else return an empty string."""
        found = _TOKEN.match(self.text, self.at)
        if found is None or found.lastgroup != kind:
            return ""
        self.at = found.end()
        return found[kind]

    def take(self, kind: str) -> str:
        """Consume the next token, which must be of this kind."""
        found = self.accept(kind)
        if not found:
            wanted = f"a {self._what}" if kind == "name" else "a comma or )"
            self.fail(f"expected {wanted}, found {self.peek()[1] or 'the end'}")
        return found

    def separator(self) -> str:
        """Consume any semicolons, commas and whitespace that come next."""
        rest = self.text[self.at :]
        found = rest[: len(rest) - len(rest.lstrip("; ,\t\r\n"))]
        self.at += len(found)
        return found

    def end(self) -> None:
        """Raise `SpecError` if anything but a trailing separator remains."""
        self.separator()
        if self.at < len(self.text):
            self.fail(f"expected the end, found {self.peek()[1]}")

    def chain(self, depth: int = 0) -> object:
        """Parse a `Call`, a `Chain` of calls, or a `Schedule`."""
        quoted = self.accept("text")
        if quoted:
            inside = copy(self)
            inside.text, inside.at = quoted[1:-1], 0
            first = inside.chain(depth + 1)
            inside.end()
        else:
            first = self.call(depth)
        return Chain(first, self.chain(depth + 1)) if self.accept("then") else first

    def call(self, depth: int = 0, wanted: Setting = _COMPRESSOR) -> Call | Schedule:
        """Parse a name with its settings; a schedule must yield ``wanted`` values."""
        if depth > MAX_DEPTH:
            self.fail(f"nested deeper than {MAX_DEPTH}")
        begin = self.at
        name = self.take("name")
        schedule = names.find(name, SCHEDULES)
        known = schedule or names.find(name, self._classes)
        if known is None:
            self.at = begin
            there = names.format_choices(name, sorted(self._classes))
            self.fail(f"unknown {self._what} {name[:80]!r}; {there}")
        cls = SCHEDULES[known] if schedule else self._classes[known]
        settings = settings_of(known, cls)
        if schedule:
            settings = {
                key: _adapt_schedule_setting(s, wanted) for key, s in settings.items()
            }
        given = self._settings(known, settings, depth) if self.accept("opening") else {}
        whole = {key: given.get(key, s.default) for key, s in settings.items()}
        missing = [key for key, value in whole.items() if value is MISSING]
        if missing:
            self.at = begin
            self.fail(f"{known} needs {', '.join(missing)}")
        if schedule:
            return SCHEDULES[known](**whole)
        non_default = ((k, v) for k, v in whole.items() if v != settings[k].default)
        return Call(known, tuple(non_default))

    def _settings(
        self, name: str, settings: Mapping[str, Setting], depth: int
    ) -> dict[str, object]:
        """Parse the settings between the brackets."""
        given: dict[str, object] = {}
        unnamed = True
        while not self.accept("closing"):
            if given:
                self.take("comma")
                if self.accept("closing"):
                    break
            begin, key = self.at, self.accept("name")
            if key and self.accept("equals"):
                known = names.find_by_prefix(key, settings)
                unnamed = False
                if known is None:
                    self.at = begin
                    there = ", ".join(settings) or "none"
                    self.fail(f"{name} has no setting {key!r}; its settings: {there}")
            else:
                self.at = begin
                if not (unnamed or name in SCHEDULES):
                    self._fail_unnamed(
                        "positional settings must come before named ones"
                    )
                known = self._positional_name(name, list(settings.values()), len(given))
            if known in given:
                self.at = begin
                self.fail(f"{known} is given twice")
            given[known] = self.value(settings[known], depth)
        return given

    def _positional_name(
        self, name: str, settings: Sequence[Setting], count: int
    ) -> str:
        """Return the name of a positional setting that follows ``count`` others.

        The position decides, as in Python. If a class takes one of several alternative
        settings, the form of the number decides: ``topk(0.01)`` is a fraction, and
        ``topk(100)`` a number of entries.
        """
        kind, token = self.peek()
        if re.match(r"0\d", token) and self._after_comma():
            self.fail(numbers.COMMA)
        choice = list(takewhile(lambda s: s.default is None, settings))
        if name in SCHEDULES or len(choice) < 2 or kind != "number":
            if count >= len(settings):
                self._fail_unnamed(f"{name} takes no more settings")
            return settings[count].name
        try:
            number = numbers.parse_int_or_float(token)
        except ValueError as error:
            self.fail(f"{name} does not accept {token}; {error}")
        whole = isinstance(number, int) or (number > 1 and number.is_integer())
        alike = [s for s in choice if s.is_integer == whole]
        if number == 1 and whole and not choice[0].is_integer:
            alike = choice  # 1 could mean all entries or one entry
        elif whole:
            alike = alike[:1]  # the rank or number of entries is listed first
        if count or len(alike) != 1:
            could = " or ".join(f"{s.name}={token}" for s in alike or choice)
            self._fail_unnamed(f"expected a name, as in {could}, found {token}")
        return alike[0].name

    def _fail_unnamed(self, why: str) -> NoReturn:
        self.fail(numbers.COMMA if self._after_comma() else why)

    def _after_comma(self) -> bool:
        """Return whether the parser is just after a comma between two digits."""
        near = self.text[max(self.at - 2, 0) : self.at + 1]
        return re.fullmatch(r"\d,\d", near) is not None

    def value(self, setting: Setting, depth: int) -> object:
        """Parse a value of a type that the setting accepts."""
        kind, token = self.peek()
        if kind == "name" and names.find(token, SCHEDULES):
            return self.call(depth + 1, setting)
        if "Compressor" in setting.takes:
            return self.chain(depth + 1)
        if kind not in ("number", "name", "text"):
            self.fail(f"expected a value, found {token or 'the end'}")
        try:
            value = setting.read(token[1:-1] if kind == "text" else token)
        except ValueError as error:
            self.fail(f"{setting} takes {setting.kind}, found {token}; {error}")
        self.accept(kind)
        return value


def _adapt_schedule_setting(setting: Setting, wanted: Setting) -> Setting:
    """Adapt a setting of a schedule to the setting ``wanted`` that it controls."""
    if setting.takes == {"object"}:
        return replace(wanted, owner=setting.owner, name=setting.name, default=MISSING)
    if setting.takes == {"float"}:
        # Keep integers as integers, since a rank can be scheduled too.
        return replace(
            setting, takes=frozenset({"int", "float"}), of_bytes=wanted.of_bytes
        )
    return setting
