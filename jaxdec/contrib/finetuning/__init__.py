"""Fine-tuning of published language models."""
