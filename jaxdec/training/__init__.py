"""Training code that all execution engines share, such as set-up, evaluation and checkpoints."""
