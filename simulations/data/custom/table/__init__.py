"""A CSV or TSV file as a dataset. Only a table needs pandas, so import this on use."""

from __future__ import annotations

from .samples import explain_memory_errors, read_table

__all__ = ["explain_memory_errors", "read_table"]
