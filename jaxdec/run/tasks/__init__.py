"""Tasks: the model, loss and data of a run."""
