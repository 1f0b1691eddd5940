"""Decentralized training, in which nodes average with their neighbors in a graph."""
