"""Compressors that allocate bytes across many tensors: `Waterfill` and `Budget`."""
