"""Decentralised training in one process, with all clients' parameters in one tensor.

Run it with ``fl-lowrank simulate decentralised``; see ``--help``. This fast path for
experiments sends no messages, but uses the library's strategies to decide which clients
mix their models.
"""
