"""Error-feedback state of clients and server, and the protocol that synchronizes it."""
