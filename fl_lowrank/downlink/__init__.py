"""Downlink compression: models are sent as deltas against a shared reference."""
