"""What the front ends share: the settings, the run, and the loops over rounds."""
