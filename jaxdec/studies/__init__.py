"""Trains, tabulates and plots several runs, for comparisons, sweeps and benchmarks."""
