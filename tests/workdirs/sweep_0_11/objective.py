"""The loss of mine.py."""

SCALE = 0.5


def loss(w, batch):
    """Returns the squared error."""
    return SCALE * ((w - batch) ** 2).mean()


def unused():
    """No run calls this."""
    return 1
