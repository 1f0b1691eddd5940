"""A CSV or TSV file as a dataset. Only a table needs pandas, so import this on use."""

from .samples import explain_memory_errors, read_table

__all__ = ["explain_memory_errors", "read_table"]
