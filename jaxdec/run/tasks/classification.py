"""The cross-entropy loss of the built-in tasks, for image classes and text tokens."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdec.errors import ConfigError
from jaxdec.models import node_mesh
from jaxdec.models.gpt import Gpt
from jaxdec.models.pure import outputs
from jaxdec.models.tied import tied_logits
from jaxdec.run.tasks import chunked, fused_loss

# A device computes this many of a GPT's logits at a time (128 MB in float32), or those of one
# position. While it trains a large output layer, it takes up to eight times as many.
MAX_LOGITS = 2**25


def token_scores(
    logits: jax.Array, labels: jax.Array, label_smoothing: float = 0.0
) -> tuple[jax.Array, jax.Array]:
    """Returns the summed cross-entropy and the number of correct predictions.

    Args:
      logits: Finite floats of shape [..., classes].
      labels: Integers of shape [...] or [..., 1]. Negative labels are padding and are ignored. A
        label that is too large, or is a fraction, makes the loss NaN.
      label_smoothing: α in [0, 1). The target is (1 − α) one-hot + α/classes.

    Examples:
      >>> loss, correct = token_scores(jnp.array([[0.0, 0.0], [9.0, 0.0]]), jnp.array([1, -1]))
      >>> f"{loss:.3f}", int(correct)
      ('0.693', 0)
    """
    classes, labels = logits.shape[-1], _class_labels(labels, logits.shape[:-1])
    # Avoid indexing, whose gradient is a scatter into an array as large as the logits.
    targets = jax.nn.one_hot(labels, classes, dtype=logits.dtype)
    loss = optax.softmax_cross_entropy(logits, optax.smooth_labels(targets, label_smoothing))
    loss = jnp.where(labels < classes, loss, jnp.nan)
    correct = jnp.argmax(logits, axis=-1) == labels
    return jnp.sum(jnp.where(labels >= 0, loss, 0.0)), jnp.sum(correct)


def _class_labels(labels: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Returns one class for each of the predictions, which have `shape`."""
    labels = jnp.asarray(labels)
    if [n for n in labels.shape if n != 1] != [n for n in shape if n != 1]:
        raise ConfigError(
            f"the labels of a batch have the shape {labels.shape}, but the built-in loss needs one "
            f"class per prediction, {shape}; convert one-hot labels with argmax(-1), or for soft "
            "labels write a loss with optax.softmax_cross_entropy"
        )
    classes = labels.astype(jnp.int32)  # A narrower type may be unable to count the classes.
    if jnp.issubdtype(labels.dtype, jnp.floating):
        classes = jnp.where(labels % 1 == 0, classes, jnp.iinfo(jnp.int32).max)
        classes = jnp.where(labels >= 0, classes, -1)
    return classes.reshape(shape)


def make_loss(
    label_smoothing: float = 0.0,
) -> Callable[..., tuple[jax.Array, dict[str, jax.Array]]]:
    """Returns a mean cross-entropy loss for batches with "inputs" and "labels".

    The labels are the numbers of classes, and may have a last axis of size 1. If the model's
    `__call__` has a parameter `rngs`, it gets an `nnx.Rngs` in training.

    Training differentiates the label-smoothed loss, but reports the loss without smoothing. If the
    logits of a `Gpt` would take much memory, they are computed for a few sequence positions at a
    time.

    A batch of packed sequences also has "segments", which are passed to the model, and may have
    "scored", the only positions at which a `Gpt` then computes logits. See `data.packing.pack`.

    Args:
      label_smoothing: The probability mass that is spread evenly over all classes, in [0, 1).

    Returns:
      A function to pass to `jaxdec.fit` as `loss`. It also reports the accuracy, and for a
      `Gpt` or a `Transformer` the perplexity on test sets.

    Examples:
      >>> import jaxdec
      >>> from flax import nnx
      >>> model = jaxdec.models.Mlp((8, 8, 1), 10, rngs=nnx.Rngs(0))
      >>> train = jaxdec.data.load("digits").train
      >>> result = jaxdec.fit(model, jaxdec.make_loss(), train=train, steps=1, verbose=False)
      >>> "train/accuracy" in result.history
      True
    """

    def cross_entropy(
        model: Any, batch: dict[str, Any], key: jax.Array, train: bool
    ) -> tuple[jax.Array, dict[str, jax.Array]]:
        dropout_key, smoothing = (key, label_smoothing) if train else (None, 0.0)
        inputs, labels = batch["inputs"], batch["labels"]
        packed = {"segments": batch["segments"]} if "segments" in batch else {}
        if type(model) is not Gpt:  # A subclass may override `__call__`.
            return scores(outputs(model, inputs, dropout_key, **packed), labels, smoothing)
        features = model.features(inputs, dropout_key, **packed)
        labels = _class_labels(labels, features.shape[:-1])
        if "scored" in batch:
            features = jnp.take_along_axis(features, batch["scored"][..., jnp.newaxis], axis=1)
            labels = jnp.take_along_axis(labels, batch["scored"], axis=1)
        return _means(_gpt_sums(model, features, labels, smoothing), labels)

    return cross_entropy


def is_built_in(loss: Callable[..., Any]) -> bool:
    """Returns whether `make_loss` has returned `loss`."""
    return getattr(loss, "__code__", None) is make_loss().__code__


def scores(
    logits: jax.Array, labels: jax.Array, label_smoothing: float
) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns the mean label-smoothed cross-entropy, and a dict of metrics such as accuracy.

    The metric "weight" is the number of labels that are not padding.
    """
    return _means(_sums(logits, labels, label_smoothing), labels)


def scores_with_top5(
    logits: jax.Array, labels: jax.Array
) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Like `scores` without smoothing. Adds the share of labels among the five largest logits."""
    labels = _class_labels(labels, logits.shape[:-1])
    _, best = jax.lax.top_k(logits, min(5, logits.shape[-1]))
    correct = jnp.sum(best == labels[..., jnp.newaxis])
    return _means(_sums(logits, labels, 0.0) | {"top5_accuracy": correct}, labels)


def _sums(logits: jax.Array, labels: jax.Array, label_smoothing: float) -> dict[str, jax.Array]:
    """Returns a dict with the summed cross-entropy and the number of correct predictions.

    With label smoothing, the dict has both the smoothed and the plain cross-entropy.
    """
    smoothed, correct = token_scores(logits, labels, label_smoothing)
    sums = {"smoothed": smoothed, "accuracy": correct}
    if label_smoothing:
        sums["loss"] = token_scores(logits, labels)[0]
    return sums


def _means(sums: dict[str, jax.Array], labels: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Divides summed metrics by the number of non-padding labels, and returns (loss, metrics)."""
    weight = jnp.sum(labels >= 0).astype(jnp.float32)
    count = jnp.maximum(weight, 1)
    means = {name: total / count for name, total in sums.items()}
    loss = means.pop("smoothed")
    return loss, means | {"weight": weight}


def _gpt_sums(
    model: Gpt, features_BxTxD: jax.Array, labels_BxT: jax.Array, label_smoothing: float
) -> dict[str, jax.Array]:
    """Like `_sums`, for the inputs of a GPT's output layer, which FSDP gathers only once."""
    head = node_mesh.gather(model.output_weights())
    # Each chunk reads and writes the layer's whole gradient, which would dominate a smaller chunk.
    budgets = MAX_LOGITS, min(max(MAX_LOGITS, 6 * head.size), 8 * MAX_LOGITS)
    arrays = head, features_BxTxD, labels_BxT
    if fused_loss.is_used.value and fused_loss.gains(head, labels_BxT):
        plain = functools.partial(_plain_sums, budgets, 0.0)
        return fused_loss.sums(plain, budgets, *arrays, label_smoothing)
    return _plain_sums(budgets, label_smoothing, *arrays)


def _plain_sums(
    budgets: tuple[int, int],
    label_smoothing: float,
    head_VxD: jax.Array,
    features_BxTxD: jax.Array,
    labels_BxT: jax.Array,
) -> dict[str, jax.Array]:
    """Applies the output layer and then `_sums`, in chunks if the logits exceed the `budgets`."""
    score = functools.partial(_sums, label_smoothing=label_smoothing)
    if labels_BxT.size * len(head_VxD) <= budgets[0]:
        return score(tied_logits(features_BxTxD, head_VxD).astype(jnp.float32), labels_BxT)
    sums = functools.partial(chunked.sums, score, budgets)
    return node_mesh.sum_per_device(sums, head_VxD, features_BxTxD, labels_BxT)
