"""Runs an unchanged app once, in its own processes and a copy of its folder."""
