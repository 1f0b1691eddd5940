"""The legend and the task line of a figure, and other text that users have chosen."""

import functools
import textwrap
from collections.abc import Sequence
from logging import WARNING
from typing import TYPE_CHECKING

from fl_lowrank.errors import log

if TYPE_CHECKING:  # slow to import, and needed only at the end of a run
    from matplotlib.artist import Artist
    from matplotlib.figure import Figure
    from matplotlib.font_manager import FontProperties
    from matplotlib.legend import Legend
    from matplotlib.lines import Line2D
    from matplotlib.text import Text

_CHARACTERS_PER_INCH = 12.7  # at a font size of up to 10 points
_POINTS_PER_INCH = 72
#: The share of a figure's width that the entries of its legend may fill.
_LEGEND_SHARE = 0.93
#: Lengths in a legend, in font sizes. The sample of a line shows a whole dash pattern.
_HANDLE, _HANDLE_GAP, _COLUMN_GAP = 3.2, 0.6, 1.5
#: Heights for which a figure's own size has room, in font sizes: a task of one line,
#: and a legend of one row.
_TASK_HEIGHT, _LEGEND_HEIGHT = 1.5, 2.2


def make_literal(*texts: Text) -> None:
    """Show texts as they were typed: dollar signs do not start a formula.

    A character that the fonts lack becomes an escape sequence instead of an empty box.
    """
    for text in texts:
        shown = _escape_missing(text.get_text(), text.get_fontproperties())
        text.set(text=shown, parse_math=False, usetex=False)


def _escape_missing(text: str, font: FontProperties) -> str:
    from matplotlib.font_manager import FontProperties, findfont, get_font

    families = (FontProperties(family=[name]) for name in font.get_family())
    faces = [get_font(findfont(family)) for family in families]
    for character in set(text) - {"\n"}:
        if not any(face.get_char_index(ord(character)) for face in faces):
            text = text.replace(character, ascii(character)[1:-1])
            _warn_of_missing_glyph(", ".join(font.get_family()))
    return text


@functools.cache
def _warn_of_missing_glyph(families: str) -> None:
    """Warn once for each font setting, since a report repeats its labels many times."""
    log(
        WARNING,
        "The figures' font (%s) lacks some characters of the labels, which therefore "
        "appear as codes such as \\u65e5. Name an installed font that has them in a "
        "file matplotlibrc in your working folder, with a line such as "
        "'font.family: Noto Sans CJK JP'.",
        families,
    )


def wrap_label(label: str, width: int) -> str:
    """Wrap a label at its spaces; only a word that exceeds a whole line is split."""
    lines = label.splitlines()
    return "\n".join(textwrap.fill(x, width, break_on_hyphens=False) for x in lines)


def write_task(figure: Figure, task: str) -> None:
    """Name the task above the panels, so that the figure can be read on its own."""
    if task:
        room = int(_CHARACTERS_PER_INCH * figure.get_figwidth())
        title = figure.suptitle(wrap_label(task, room), fontsize="medium")
        make_literal(title)
        _make_room(figure, title, _TASK_HEIGHT * float(title.get_fontsize()))


def write_legend(
    figure: Figure, lines: Sequence[Line2D], fontsize: float | str = "small"
) -> Legend:
    """Put the legend below the panels, in as many columns as the figure's width allows.

    A name that is too wide for a single column is wrapped. The figure grows with each
    further row.
    """
    from matplotlib.font_manager import FontProperties

    font = FontProperties(size=fontsize)
    room = _LEGEND_SHARE * _POINTS_PER_INCH * figure.get_figwidth()
    handle = (_HANDLE + _HANDLE_GAP) * font.get_size_in_points()
    gap = _COLUMN_GAP * font.get_size_in_points()
    names = [_fit_label(str(line.get_label()), font, room - handle) for line in lines]
    width = handle + max(_measure_width(name, font) for name in names)
    # The names are set afterwards, as matplotlib hides those with a leading underscore.
    legend = figure.legend(
        lines,
        [" "] * len(lines),
        loc="outside lower center",
        prop=font,
        ncols=min(max(1, int((room + gap) / (width + gap))), len(names)),
        handlelength=_HANDLE,
        handletextpad=_HANDLE_GAP,
        columnspacing=_COLUMN_GAP,
    )
    for text, name in zip(legend.get_texts(), names, strict=True):
        text.set_text(name)
        make_literal(text)
    _make_room(figure, legend, _LEGEND_HEIGHT * font.get_size_in_points())
    return legend


def _make_room(figure: Figure, artist: Artist, reserved: float) -> None:
    """Add what an artist needs beyond ``reserved`` points to the figure's height.

    Otherwise the layout would take that space from the panels.
    """
    needed = artist.get_window_extent().height / figure.dpi
    extra = max(0.0, needed - reserved / _POINTS_PER_INCH)
    figure.set_figheight(figure.get_figheight() + extra)


def _fit_label(label: str, font: FontProperties, room: float) -> str:
    """Wrap a label until no line is wider than ``room`` points."""
    label = wrapped = _escape_missing(label, font)
    length = len(label)
    while length > 1 and (width := _measure_width(wrapped, font)) > room:
        length = max(1, int(max(map(len, wrapped.splitlines())) * room / width))
        wrapped = wrap_label(label, length)
    return wrapped


def _measure_width(text: str, font: FontProperties) -> float:
    """Return the width of a text's widest line, in points."""
    from matplotlib.textpath import text_to_path

    measure = text_to_path.get_text_width_height_descent
    return max(measure(line, font, ismath=False)[0] for line in text.split("\n"))
