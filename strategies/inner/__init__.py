"""Inspection and checkpointing of the inner strategy that `Compressed` wraps."""
