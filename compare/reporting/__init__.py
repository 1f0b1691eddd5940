"""Shows a comparison as text, as a paper's rows, and as plots."""
