"""Quantization: compressors that round entries so that each needs fewer bits."""
