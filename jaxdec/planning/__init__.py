"""Predicts and measures the speed and the memory of a run before it trains."""
