"""Combinators: compressors that wrap or chain other compressors."""
