"""Importance-weighted compressors: one paper's claims, and the search for weights."""
