"""Trains a model as one peer, with the loop that `protocol` provides."""
