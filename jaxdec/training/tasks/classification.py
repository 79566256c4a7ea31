"""The cross-entropy loss of the built-in tasks, for image classes and text tokens."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdec.models.pure import outputs


def token_scores(
    logits: jax.Array, labels: jax.Array, label_smoothing: float = 0.0
) -> tuple[jax.Array, jax.Array]:
    """Returns the summed cross-entropy and the number of correct predictions.

    Args:
      logits: Finite floats of shape [..., classes].
      labels: Integers of shape [...]. Negative labels are padding and are ignored. A label that is
        too large makes the loss NaN.
      label_smoothing: α in [0, 1). The target is (1 − α) one-hot + α/classes.

    Examples:
      >>> loss, correct = token_scores(jnp.array([[0.0, 0.0], [9.0, 0.0]]), jnp.array([1, -1]))
      >>> f"{loss:.3f}", int(correct)
      ('0.693', 0)
    """
    classes = logits.shape[-1]
    # Avoid indexing, whose gradient is a scatter into an array as large as the logits.
    targets = jax.nn.one_hot(labels, classes, dtype=logits.dtype)
    loss = optax.softmax_cross_entropy(logits, optax.smooth_labels(targets, label_smoothing))
    loss = jnp.where(labels < classes, loss, jnp.nan)
    correct = jnp.argmax(logits, axis=-1) == labels
    return jnp.sum(jnp.where(labels >= 0, loss, 0.0)), jnp.sum(correct)


def make_loss(
    label_smoothing: float = 0.0,
) -> Callable[..., tuple[jax.Array, dict[str, jax.Array]]]:
    """Returns a mean cross-entropy loss for batches with "inputs" and "labels".

    Label smoothing affects only the gradient. The reported loss is never smoothed.
    """

    def cross_entropy(
        model: Any, batch: dict[str, Any], key: jax.Array, train: bool
    ) -> tuple[jax.Array, dict[str, jax.Array]]:
        logits = outputs(model, batch["inputs"], key if train else None)
        return scores(logits, batch["labels"], label_smoothing if train else 0.0)

    return cross_entropy


def scores(
    logits: jax.Array, labels: jax.Array, label_smoothing: float
) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns the mean smoothed loss, and metrics whose weight is the number of labels."""
    weight = jnp.sum(labels >= 0).astype(jnp.float32)
    count = jnp.maximum(weight, 1)
    loss, correct = token_scores(logits, labels, label_smoothing)
    metrics = {"accuracy": correct / count, "weight": weight}
    if label_smoothing:
        metrics["loss"] = token_scores(logits, labels)[0] / count
    return loss / count, metrics
