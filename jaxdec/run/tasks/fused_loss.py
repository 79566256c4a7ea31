"""A form of a language model's cross-entropy for which a GPU reads the logits less often.

With optax's form, XLA reads them four times, once in a slow reduction for the argmax. Here it reads
them for the maximum, for the sum of exponentials and for the gradient. The label's logit becomes a
lookup, and the accuracy joins the gradient's kernel.
"""

import jax
import jax.numpy as jnp

PASS = "fused_loss"
# Whether the built-in loss takes this form. JAX keeps a trace for each value, so a workdir's
# fingerprint, which is traced without it, is the same on all devices.
is_used = jax.make_user_context(False)


def token_scores(
    logits: jax.Array, labels: jax.Array, label_smoothing: float = 0.0
) -> tuple[jax.Array, jax.Array]:
    """Like `classification.token_scores`, for labels that are int32 with one axis less."""
    classes = logits.shape[-1]
    columns = jax.lax.broadcasted_iota(jnp.int32, logits.shape, logits.ndim - 1)
    shifted = logits - jax.lax.stop_gradient(logits.max(-1, keepdims=True))
    target = jnp.where(columns == labels[..., jnp.newaxis], shifted, 0).sum(-1)
    if label_smoothing:
        target = (1 - label_smoothing) * target + label_smoothing * shifted.mean(-1)
    loss = jnp.where(labels < classes, jnp.log(jnp.exp(shifted).sum(-1)) - target, jnp.nan)
    predicted = jnp.where(shifted == 0, columns, classes).min(-1)
    return jnp.sum(jnp.where(labels >= 0, loss, 0.0)), jnp.sum(predicted == labels)
