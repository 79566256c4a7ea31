"""Loads, adapts, quantizes and exports models in the format of transformers."""
