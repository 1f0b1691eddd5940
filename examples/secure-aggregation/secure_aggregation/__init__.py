"""A Flower app with secure aggregation and compressed messages."""
