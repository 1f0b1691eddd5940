"""The folder of ``--out``, and when its runs can be reused."""
