# Tells type checkers that in a clone this package is the top-level folder `compare`.
from compare import *  # noqa: F403
