"""Count sketches: messages that can be summed without being decoded."""
