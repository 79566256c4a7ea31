"""Workdirs and checkpoints: saving, resuming and restoring runs."""
