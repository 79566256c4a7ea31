"""Metrics, progress output and plots."""
