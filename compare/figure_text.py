"""The legend and the task line of a figure, and other text that users have chosen."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # slow to import, and needed only at the end of a run
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D
    from matplotlib.text import Text

_CHARACTERS_PER_INCH = 12.7  # at a font size of up to 10 points


def make_literal(*texts: Text) -> None:
    """Show texts as they were typed: dollar signs do not start a formula.

    A character that the fonts lack becomes an escape sequence instead of an empty box.
    """
    from matplotlib.font_manager import FontProperties, findfont, get_font

    for text in texts:
        families = (FontProperties(family=[name]) for name in text.get_fontfamily())
        fonts = [get_font(findfont(family)) for family in families]
        shown = text.get_text()
        for character in set(shown) - {"\n"}:
            if not any(font.get_char_index(ord(character)) for font in fonts):
                shown = shown.replace(character, ascii(character)[1:-1])
        text.set(text=shown, parse_math=False, usetex=False)


def wrap_label(label: str, width: int) -> str:
    """Wrap a label at its spaces; only a word that exceeds a whole line is split."""
    lines = label.splitlines()
    return "\n".join(textwrap.fill(x, width, break_on_hyphens=False) for x in lines)


def write_task(figure: Figure, task: str) -> None:
    """Name the task above the panels, so that the figure can be read on its own."""
    if task:
        room = int(_CHARACTERS_PER_INCH * figure.get_figwidth())
        make_literal(figure.suptitle(wrap_label(task, room), fontsize="medium"))


def write_legend(figure: Figure, lines: Sequence[Line2D]) -> None:
    """Put the legend below the panels, where long names do not shrink the plots."""
    room = int(_CHARACTERS_PER_INCH * figure.get_figwidth())
    names = [wrap_label(str(line.get_label()), 2 * room // 3) for line in lines]
    width = max(max(map(len, name.splitlines())) for name in names) + 8
    columns = min(max(1, room // width), len(names))
    # The names are set afterwards, as matplotlib hides those with a leading underscore.
    blanks = [" "] * len(lines)
    legend = figure.legend(
        lines, blanks, loc="outside lower center", fontsize="small", ncols=columns
    )
    for text, name in zip(legend.get_texts(), names, strict=True):
        text.set_text(name)
        make_literal(text)


def describe_seeds(seeds: Iterable[int]) -> str:
    """Name seeds, as in "seed 0", "seeds 1, 5" or "seeds 100 to 102"."""
    ordered = sorted(set(seeds))
    if len(ordered) > 2 and ordered[-1] - ordered[0] == len(ordered) - 1:
        return f"seeds {ordered[0]} to {ordered[-1]}"
    return f"seed{'s' if len(ordered) > 1 else ''} {', '.join(map(str, ordered))}"
