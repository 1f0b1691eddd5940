"""Storage backends for client state: Flower's Context, or files.

Client state (a `ClientState`) consists of the error-feedback residual and the protocol
state. A storage backend (a `Home`) gives one request at a time access to the state of a
run. `FileHome` writes the state to disk before the reply is sent, so it survives a
restart. `ContextHome` keeps the state for as long as Flower's Context exists, that is,
until the SuperNode or the simulation exits. `choose` selects a backend if the app does
not. The server has no influence on the location: no message contains a path.
"""

from .base import Home, Slot, client_key
from .default import ContextHome, choose, home_of
from .file import FileHome

__all__ = [
    "ContextHome",
    "FileHome",
    "Home",
    "Slot",
    "choose",
    "client_key",
    "home_of",
]
