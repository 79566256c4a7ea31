"""What a training loop needs: its store, its context, its batches and its reports."""
