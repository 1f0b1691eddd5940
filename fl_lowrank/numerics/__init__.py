"""Numerical routines shared by the compressors."""
