"""What a run tells its user: warnings, advice and the summary of its traffic."""
