"""What the server and the clients tell each other besides the model."""
