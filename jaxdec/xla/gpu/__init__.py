"""Rewrites and rules for cuDNN's kernels."""
