"""The files in a result folder."""
