"""A language model's output layer and loss, for which a GPU passes over the logits four times.

The usual cross-entropy subtracts each row's largest logit, which takes a pass to find. This form
subtracts the label's logit, which is known beforehand. XLA can then compute the odds of each class
against the label, exp(logit − the label's logit), inside the first matrix product. One reduction
reads them for the loss and the accuracy, and two matrix products read them for the gradients.

    loss = log(1 + Σ odds),    ∂loss/∂logit = odds / (1 + Σ odds)    for all classes but the label

If some odds are too large for that, the usual form computes the batch again.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero, zero_from_primal

from jaxdec.run.tasks import chunked
from jaxdec.xla.simulation.predicates import on_any_simulated_node

PASS = "fused_loss"
# Whether the built-in loss takes this form. JAX keeps a trace for each value, so a workdir's
# fingerprint, which is traced without it, is the same on all devices.
is_used = jax.make_user_context(False)

# With fewer logits, or fewer classes per feature, looking up the labels' weights costs as much as
# the passes that it saves.
MIN_LOGITS, MIN_CLASSES_PER_FEATURE = 2**22, 8
# float32 and bfloat16 end at e^88. The rest is room for sums, and for products with the weights.
MAX_LOSS = 55.0
_EXTRA_FEATURES = 8  # Rows stay aligned to 16 bytes, which fast matrix products need.

# Of the output layer, the features and the labels. It has the keys "smoothed" and "accuracy".
Plain = Callable[[jax.Array, jax.Array, jax.Array], chunked.Sums]


class _Result(NamedTuple):
    loss: jax.Array  # The sum over all positions.
    correct: jax.Array
    gradients: dict[int, jax.Array]  # 0 is that of the head, and 1 that of the features.


def gains(head_VxD: jax.Array, labels_BxT: jax.Array) -> bool:
    """Returns whether this form can save time. The odds do not fit into float16."""
    classes, width = head_VxD.shape
    is_large = labels_BxT.size * classes >= MIN_LOGITS
    return is_large and classes >= MIN_CLASSES_PER_FEATURE * width and head_VxD.dtype != "float16"


def sums(
    plain: Plain,
    budgets: tuple[int, int],
    head_VxD: jax.Array,
    features_BxTxD: jax.Array,
    labels_BxT: jax.Array,
    label_smoothing: float,
) -> chunked.Sums:
    """Returns the summed losses and the number of correct predictions.

    Args:
      plain: The usual form, without smoothing.
      budgets: The most logits at a time. See `chunked.sums`.
      head_VxD: The weights of the output layer.
      features_BxTxD: Its inputs.
      labels_BxT: The classes, as int32. Negative ones are padding.
      label_smoothing: The probability mass that is spread evenly over all classes.

    Returns:
      "smoothed" and "accuracy", and with smoothing also the "loss" without it.
    """
    loss, correct = _loss(plain, budgets, head_VxD, features_BxTxD, labels_BxT)
    if not label_smoothing:
        return {"smoothed": loss, "accuracy": correct}
    # Smoothing adds the label's logit minus the mean logit, which is linear in the weights.
    head = jnp.float32(head_VxD)
    margin = _own_logits(head - head.mean(0, keepdims=True), features_BxTxD, labels_BxT).sum()
    return {"smoothed": loss + label_smoothing * margin, "accuracy": correct, "loss": loss}


@functools.partial(jax.custom_jvp, nondiff_argnums=(0, 1))
def _loss(plain: Plain, budgets: tuple[int, int], *arrays: jax.Array) -> tuple[jax.Array, ...]:
    return _in_either_form(plain, budgets, (), *arrays)[:2]


@functools.partial(_loss.defjvp, symbolic_zeros=True)
def _jvp(plain: Plain, budgets: tuple[int, int], primals: Any, tangents: Any) -> tuple[Any, Any]:
    trained = tuple(i for i in (0, 1) if not isinstance(tangents[i], SymbolicZero))
    loss, correct, gradients = _in_either_form(plain, budgets, trained, *primals)
    change = sum(jnp.sum(jnp.float32(gradients[i]) * jnp.float32(tangents[i])) for i in trained)
    return (loss, correct), (change, zero_from_primal(correct))


def _in_either_form(
    plain: Plain, budgets: tuple[int, int], trained: tuple[int, ...], *arrays: jax.Array
) -> _Result:
    """Returns the loss, and its gradients with respect to the `trained` arguments."""

    def plain_loss(*arrays: jax.Array) -> tuple[jax.Array, jax.Array]:
        found = plain(*arrays)
        return found["smoothed"], found["accuracy"]

    def in_plain_form() -> _Result:
        if not trained:
            return _Result(*plain_loss(*arrays), {})
        (loss, correct), gradients = jax.value_and_grad(plain_loss, trained, has_aux=True)(*arrays)
        return _Result(loss, correct, dict(zip(trained, gradients, strict=True)))

    result, is_in_range = _from_odds(budgets[0 in trained], trained, *arrays)
    return jax.lax.cond(on_any_simulated_node(~is_in_range), in_plain_form, lambda: result)


def _from_odds(
    budget: int, trained: tuple[int, ...], head: jax.Array, features: jax.Array, labels: jax.Array
) -> tuple[_Result, jax.Array]:
    """Returns the result of this module's form, and whether it holds."""
    product = functools.partial(jnp.dot, preferred_element_type=jnp.float32)
    extended_head = jnp.pad(head, ((0, 0), (0, _EXTRA_FEATURES)), constant_values=1)

    def add_chunk(d_head: Any, chunk: tuple[jax.Array, jax.Array]) -> Any:
        # XLA fuses nothing into a product across a reshape, so the rows are flattened first.
        x_NxD, y_N = chunk[0].reshape(-1, head.shape[1]), chunk[1].ravel()
        odds_NxV, counts_N = _odds(extended_head, x_NxD, _own_logits(head, x_NxD, y_N)), y_N >= 0
        total_N, is_beaten_N = _of_other_classes(odds_NxV, y_N)
        # The logits' gradient is `factor * signed`. This writes one entry of each row, in place.
        signed_NxV = odds_NxV.at[jnp.arange(len(y_N)), y_N].set(
            -total_N.astype(head.dtype), indices_are_sorted=True, unique_indices=True
        )
        factor_Nx1, d_x = jnp.where(counts_N, 1 / (1 + total_N), 0)[:, jnp.newaxis], None
        if 0 in trained:
            d_head += product(signed_NxV.T, (factor_Nx1 * jnp.float32(x_NxD)).astype(head.dtype))
        if 1 in trained:
            d_x_NxD: Any = factor_Nx1 * product(signed_NxV, head)
            d_x = d_x_NxD.astype(features.dtype).reshape(chunk[0].shape)
        return d_head, (jnp.where(counts_N, jnp.log1p(total_N), 0), counts_N & ~is_beaten_N, d_x)

    zeros: Any = jnp.zeros_like(features, jnp.float32, shape=head.shape) if 0 in trained else None
    chunks = chunked.cut(budget, head, features, labels)
    d_head, (losses, is_correct, d_chunks) = jax.lax.scan(add_chunk, zeros, chunks)
    gradients = {
        i: chunked.joined(d_chunks, features) if i else d_head.astype(head.dtype) for i in trained
    }
    is_in_range = jnp.all(losses < MAX_LOSS) & jnp.all(labels < len(head))
    return _Result(losses.sum(), is_correct.sum(), gradients), is_in_range


def _own_logits(head_VxD: jax.Array, features: jax.Array, labels: jax.Array) -> jax.Array:
    """Returns the logit of each label in float32, and 0 for padding."""
    weights = head_VxD.at[labels].get(mode="fill", fill_value=0, wrap_negative_indices=False)
    return jnp.sum(jnp.float32(weights) * jnp.float32(features), -1)


def _odds(extended_head: jax.Array, x_NxD: jax.Array, own_logits_N: jax.Array) -> jax.Array:
    """Returns the odds of each class against the label. Those that are out of range stay finite.

    The product subtracts the label's logit as further features, for which the head has weights of
    1. Before JAX 0.12, XLA would not fuse a separate subtraction into it.
    """
    rest, terms = -own_logits_N[:, jnp.newaxis], []
    for _ in range(3):  # Three numbers in bfloat16 add up to any in float32.
        terms.append(jax.lax.reduce_precision(rest, exponent_bits=8, mantissa_bits=7))
        rest -= terms[-1]
    shift = jnp.pad(jnp.hstack(terms), ((0, 0), (0, _EXTRA_FEATURES - len(terms))))
    extended = jnp.hstack([x_NxD, shift.astype(x_NxD.dtype)])
    margins = jnp.einsum("nd,vd->nv", extended, extended_head, preferred_element_type=jnp.float32)
    return jnp.exp(jnp.minimum(margins, MAX_LOSS + 1)).astype(extended_head.dtype)


def _of_other_classes(odds_NxV: jax.Array, labels_N: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the sum of the odds without the label's, and whether another class is predicted.

    The label's odds of 1 would drown small ones. Of equal logits, the first is predicted.
    """
    offsets = jax.lax.broadcasted_iota(jnp.int32, odds_NxV.shape, 1) - labels_N[:, jnp.newaxis]
    others = jnp.where(offsets == 0, 0, jnp.float32(odds_NxV))
    return others.sum(1), jnp.where(offsets < 0, others >= 1, others > 1).any(1)
