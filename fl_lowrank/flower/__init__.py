"""Adapters to Flower. The compressors and the rest of the core do not import it."""
