"""Synchronous training over MPI, which overlaps communication with gradients (`engine="host"`)."""
