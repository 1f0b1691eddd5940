"""Reproduction of the claims of five papers: ``fl-lowrank simulate papers``."""
