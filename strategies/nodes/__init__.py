"""Connected nodes: registration, sampling, and waiting for replies."""
