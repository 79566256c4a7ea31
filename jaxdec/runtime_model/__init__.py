"""Predicts the time of a step from compute times and links, as in arXiv 2410.11998."""
