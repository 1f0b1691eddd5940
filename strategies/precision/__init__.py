"""How precise the messages must be: the settings, and what the app has shown."""
