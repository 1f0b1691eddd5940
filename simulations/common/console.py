"""The console of all commands."""

from rich.console import Console


def create_console(width: int | None = None) -> Console:
    """Create a console that prints text as it is.

    By default, rich reads ``[b]`` in a path as a style, and ``:two:`` as an emoji.
    """
    return Console(width=width, markup=False, emoji=False, highlight=False)
