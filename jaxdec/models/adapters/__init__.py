"""Adapters that split a model into arrays and rebuild it, for frameworks such as Flax NNX."""
