"""Tells whether two runs, or two processes or peers of one run, train the same experiment."""
