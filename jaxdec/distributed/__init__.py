"""Connects the processes of a run, and detects those that fail."""
