"""What the front ends share: the run, and the loops over its rounds."""
