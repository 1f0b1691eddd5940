"""Aggregation of a round, from the clients' replies to the new global model."""
