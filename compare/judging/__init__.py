"""Tells from the finished runs what each setting saves and what it loses."""
