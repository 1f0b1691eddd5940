"""The names under which a report shows the settings."""

import copy

from ..judging.measurements import Measurements
from ..paper.facets import Facets
from ..record import PLAIN


def get_facets(results: Measurements, name: str) -> Facets:
    """Return the facets of a column, as the command has named it."""
    return results.facets.get(name) or Facets(name)


def show_facets(results: Measurements, name: str) -> Facets:
    """Return the facets of a column with the user's own names."""
    return get_facets(results, name).rename(results.own_names)


def rename_columns(results: Measurements) -> Measurements:
    """Return a copy for the text report, whose settings are named as in the figures."""

    def rename[Value](columns: dict[str, Value]) -> dict[str, Value]:
        return {name_column(name): value for name, value in columns.items()}

    def name_column(name: str) -> str:
        return name if name == PLAIN else show_facets(results, name).label

    renamed = copy.copy(results)
    renamed.settings, renamed.runs = rename(results.settings), rename(results.runs)
    renamed.fits = rename(results.fits)
    return renamed
