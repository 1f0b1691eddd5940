# Tells type checkers that in a clone this package is the top-level folder `clients`.
from clients import *  # noqa: F403
from clients import overrides as overrides
