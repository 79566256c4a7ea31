"""Sentence pairs, for translation."""
