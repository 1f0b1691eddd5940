"""``--uplink-bytes`` of both commands: sizes, the pilot, the fits and their figure."""
