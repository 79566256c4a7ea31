"""Evaluates the mean model and the nodes' models on test data."""
