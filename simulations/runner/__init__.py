"""Start runs, monitor them, stop their processes, and report the outcome."""
