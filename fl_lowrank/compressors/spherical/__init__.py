"""Spherical compression: a block is sent as a random direction's index and a scale."""
