"""Helpers that all other folders of the simulations may import."""
