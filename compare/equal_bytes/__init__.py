"""``--uplink-bytes`` of both commands: the sizes, the pilot and the fits."""
