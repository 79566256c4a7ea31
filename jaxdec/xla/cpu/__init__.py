"""Rewrites and settings that make XLA faster on CPUs."""
