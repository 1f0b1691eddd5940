"""Gives the code below a mod access to a legacy client's ``get_parameters``."""

from collections.abc import Callable
from contextvars import ContextVar

from flwr.app import ArrayRecord

#: Calls the app's ``get_parameters``, while a mod serves a legacy message.
LEGACY_PARAMETERS = ContextVar[Callable[[], ArrayRecord]]("LEGACY_PARAMETERS")
