"""A comparison of compressors on AdamW's moments, sampled from a real training run."""
