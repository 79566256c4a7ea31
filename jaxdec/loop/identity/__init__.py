"""Checks that all processes, and all starts of a run, train the same thing."""
