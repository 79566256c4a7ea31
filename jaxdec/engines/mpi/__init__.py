"""Workdirs, checkpoints, evaluation and results for runs with one MPI process per node."""
