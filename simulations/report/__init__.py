"""Tables and plots, built from the result files of runs."""
