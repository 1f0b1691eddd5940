"""The server's side of a run: its checks, data, strategy and evaluation."""
