# Tells type checkers that in a clone this package is the top-level folder `strategies`.
from strategies import *  # noqa: F403
from strategies import overrides as overrides
