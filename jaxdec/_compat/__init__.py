"""Compatibility with programs written for earlier versions. Current code does not use it."""
