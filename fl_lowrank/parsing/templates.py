"""Spec strings in which ``?`` stands for one number, such as ``topk(fraction=?)``."""

from dataclasses import dataclass

from ..compressors import plugins
from ..compressors.registry import CLASSES
from ..errors import SpecError
from ..schedules import SCHEDULES
from .rules import read_rules
from .scheduled import Scheduled, parse_scheduled
from .syntax import Parser
from .values import Setting

#: What ``auto`` stands for at a given size: the presets' compressor.
AUTO_TEMPLATE = "waterfill(bytes=?)"
_EXAMPLE = "topk(fraction=?) >> natural()"


@dataclass(frozen=True)
class Template:
    """A spec string in canonical form, and the setting whose value is ``?``."""

    text: str
    setting: Setting

    def __str__(self) -> str:
        return self.text

    def fill(self, value: float) -> Scheduled:
        """Parse the spec string with a value in the place of ``?``."""
        return parse_scheduled(self.text.replace("=?", f"={value}"))


def parse_template(text: str) -> Template | None:
    """Parse a spec string with one ``?`` or ``auto``; return None if it has neither.

    A ``?`` in the pattern of a rule remains a wildcard.

    Raises
    ------
    SpecError
        If the spec string is invalid, or leaves more than one number open.

    Examples
    --------
    >>> template = parse_template("conv?.weight: TopK(fraction = ?); *: f16")
    >>> str(template.fill(0.25))
    'conv?.weight: topk(fraction=0.25); *: f16()'
    """
    plugins.load()
    parser = _TemplateParser(text)
    trees = read_rules(parser, parser.read_compressor, "compressor")
    if not parser.open_settings:
        return None
    canonical = "; ".join(f"{p}: {tree}" if p else str(tree) for p, tree in trees)
    if len(parser.open_settings) > 1:
        msg = (
            f"spec: expected one ?, found {len(parser.open_settings)} in "
            f"{canonical[:200]!r}; give the other settings their values"
        )
        raise SpecError(msg)
    return Template(canonical, parser.open_settings[0])


class _Placeholder:
    """The value ``?`` in a syntax tree."""

    def __str__(self) -> str:
        return "?"


class _TemplateParser(Parser):
    """Accepts ``?`` for a number, and lists the settings that have it."""

    def __init__(self, text: str) -> None:
        super().__init__(text, CLASSES, "compressor", _EXAMPLE)
        self.open_settings: list[Setting] = []

    def read_compressor(self) -> object:
        """Parse the compressor of a rule, which may be ``auto``."""
        if self.peek()[1].strip("\"'").lower() != "auto":
            return self.chain()
        self.accept(self.peek()[0])
        inner = _TemplateParser(AUTO_TEMPLATE)
        tree = inner.chain()
        self.open_settings += inner.open_settings
        return tree

    def value(self, setting: Setting, depth: int) -> object:
        """Parse ``?``, or a value of a type that the setting accepts."""
        if self.peek()[1] != "?":
            return super().value(setting, depth)
        if setting.owner in SCHEDULES:
            self.fail("expected ? for a compressor's setting, found it in a schedule")
        if not setting.takes & {"int", "float"}:
            self.fail(f"expected ? for a number, but {setting} takes {setting.kind}")
        self.accept("unknown")
        self.open_settings.append(setting)
        return _Placeholder()
