"""Reproduction of the claims of five papers: ``python -m simulations papers``."""
