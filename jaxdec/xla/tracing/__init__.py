"""Reads and edits jaxprs."""
