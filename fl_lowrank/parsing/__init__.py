"""Parsers for spec strings, per-tensor rules and the values of settings."""
