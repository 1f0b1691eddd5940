"""Local training: the training loop, and the augmentation of its batches."""
