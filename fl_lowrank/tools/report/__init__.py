"""Measurements of compressors on tensors and models, formatted as tables.

They estimate the communication cost before any training. ``python -m fl_lowrank``
prints them.
"""

from .arrays import is_mask
from .catalogue import DEFAULT, EXAMPLES, catalogue, examples
from .files import largest, read_model, read_tensors
from .measuring import Row, expected, measure
from .model import ModelReport, TensorRow, model_report
from .progress import Progress
from .text import describe, method_lines, method_table, paragraph, rate_table, table
from .transfers import Transfer, transfer_table, transfers

__all__ = [
    "DEFAULT",
    "EXAMPLES",
    "ModelReport",
    "Progress",
    "Row",
    "TensorRow",
    "Transfer",
    "catalogue",
    "describe",
    "examples",
    "expected",
    "is_mask",
    "largest",
    "measure",
    "method_lines",
    "method_table",
    "model_report",
    "paragraph",
    "rate_table",
    "read_model",
    "read_tensors",
    "table",
    "transfer_table",
    "transfers",
]
