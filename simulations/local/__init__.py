"""Local training: a client's samples, its device, and the training loop."""
