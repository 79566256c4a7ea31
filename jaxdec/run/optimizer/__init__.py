"""Builds a run's optimizer, and finds out how it communicates."""
