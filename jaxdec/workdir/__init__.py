"""The files of a run: its lock, config and checkpoints. Nothing here knows a `Run`."""
