"""How settings are declared, and how they name the user's own files."""
