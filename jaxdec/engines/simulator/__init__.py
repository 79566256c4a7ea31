"""Simulation of AD-PSGD and its baselines on a virtual clock."""
