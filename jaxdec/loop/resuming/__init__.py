"""Turns the checkpoint of a workdir into the state from which a run starts."""
