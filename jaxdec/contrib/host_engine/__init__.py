"""Synchronous training over MPI that communicates while it computes gradients (`engine="host"`)."""
