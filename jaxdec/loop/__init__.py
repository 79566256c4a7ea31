"""The synchronous training loop, and what every loop needs: its store, batches and reports."""
