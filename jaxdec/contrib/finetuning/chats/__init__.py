"""Conversations and instructions, for fine-tuning a published model."""
