"""Runs several nodes on one device."""
