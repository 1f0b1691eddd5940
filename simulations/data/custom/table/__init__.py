"""A CSV or TSV file as a dataset. Only a table needs pandas, so import this on use."""

from __future__ import annotations

from .samples import read_table

__all__ = ["read_table"]
