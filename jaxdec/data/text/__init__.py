"""Corpora and token files, for pretraining a language model."""
