"""Sparsification: compressors that send only a subset of the entries."""
