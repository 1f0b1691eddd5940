"""Checkpoints, from which an interrupted run can be resumed."""
