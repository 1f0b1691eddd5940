"""The limit on input that the command checks before it imports PyTorch."""

#: Maximum number of entries when densifying; a sparse tensor can declare any shape.
MAX_ENTRIES = 1 << 28
