"""Reads the text files that users bring: plain text, JSON and tables."""
