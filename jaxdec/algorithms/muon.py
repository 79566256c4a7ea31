"""Decentralized Muon."""

import re

import jax
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks
from jaxdec.algorithms.decentralize import decentralize
from jaxdec.gossip import Gossip

# The usual names of embeddings and output layers, in a parameter's dotted path.
EMBEDDINGS_AND_HEADS = r"embed|(^|[._])(positions|wte|wpe|head|classifier|logits)(\.|$)"


def muon(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.95,
    order: blocks.Order = "awc",
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized Muon, which orthogonalizes the momentum of each weight matrix.

    This is `optax.contrib.muon` with gossip. Parameters that do not have exactly two axes use Adam.
    Matrix updates are scaled to an RMS of about 0.2, so learning rates carry over from AdamW.

    Embeddings and output layers therefore use Muon, and convolution kernels Adam. For language
    models, prefer `muon_adamw`.

    Args:
      gossip: The gossip operator. Its mixing matrices must be doubly stochastic.
      learning_rate: The learning rate, a number or an optax schedule.
      momentum: The momentum coefficient for weight matrices, in [0, 1).
      order: "awc" (adapt while communicating) averages the old parameters with the neighbours, and
        adds the update. "atc" (adapt, then combine) adds the update first, and averages the result.
      weight_decay: The decoupled weight decay, applied only to weight matrices.
      clip_norm: If set, each node's gradient is clipped to this global norm.

    Returns:
      An optax transform. Call its `update` inside a function wrapped by `jaxdec.nodes.simulate` or
      `jaxdec.nodes.on_mesh`. The keyword `phase` of `update` is the step number, which selects the
      mixing matrix.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> tx = jaxdec.algorithms.muon(jaxdec.Gossip(jaxdec.topology.ring(4)), 0.01)
      >>> step = jaxdec.nodes.simulate(lambda x: x + tx.update(x, tx.init(x), x, phase=0)[0])
      >>> step(jnp.ones((4, 2, 3))).shape
      (4, 2, 3)
    """
    blocks.check_momentum(momentum=momentum)
    blocks.check_not_negative(weight_decay=weight_decay)
    inner = optax.contrib.muon(
        learning_rate, beta=momentum, weight_decay=weight_decay, consistent_rms=0.2
    )
    return blocks.prepared(decentralize(inner, gossip, order), 0.0, clip_norm)


def muon_adamw(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.95,
    b1: float = 0.9,
    b2: float = 0.999,
    order: blocks.Order = "awc",
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    *,
    adam_for: str = EMBEDDINGS_AND_HEADS,
    adam_scale: float = 1.0,
    embedding_scale: float = 1.0,
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized Muon for a model's hidden matrices, with Adam for everything else.

    Muon updates parameters with two axes, LoRA's factors among them. A parameter with three axes
    is taken to be a stack of layers, and each of its matrices is orthogonalized separately. Adam
    updates embeddings, the output layer, vectors and the kernels of 2D convolutions. Matrix updates
    are scaled to an RMS of about 0.2, so that one learning rate suits both. As in
    `optax.contrib.muon`, both use Nesterov momentum.

    Args:
      gossip: The gossip operator. Its mixing matrices must be doubly stochastic.
      learning_rate: The learning rate, a number or an optax schedule.
      momentum: Muon's momentum coefficient, in [0, 1).
      b1: The decay rate β₁ of Adam's first moment, in [0, 1).
      b2: The decay rate β₂ of Adam's second moment, in [0, 1).
      order: "awc" (adapt while communicating) averages the old parameters with the neighbours, and
        adds the update. "atc" (adapt, then combine) adds the update first, and averages the result.
      weight_decay: The decoupled weight decay, applied only to the parameters that Muon updates.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      adam_for: A regular expression that finds the embeddings and the output layer. It is searched
        in each parameter's path, such as "blocks.0.up.kernel", ignoring case. The default finds
        paths that contain "embed", and modules named `head`, `lm_head`, `classifier`, `logits`,
        `positions`, `wte` or `wpe`.
      adam_scale: Adam's learning rate, as a multiple of Muon's.
      embedding_scale: A further factor on the learning rate of the parameters that `adam_for`
        finds. Embeddings often train best at a rate that is too high for biases and norms.

    Returns:
      An optax transform. Call its `update` inside a function wrapped by `jaxdec.nodes.simulate` or
      `jaxdec.nodes.on_mesh`. The keyword `phase` of `update` is the step number, which selects the
      mixing matrix.

    Raises:
      ValueError: If a hyperparameter is out of range, or `adam_for` is not a regular expression.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> tx = jaxdec.algorithms.muon_adamw(jaxdec.Gossip(jaxdec.topology.isolated(1)), 1.0)
      >>> x = {"embedding": jnp.ones((2, 2)), "kernel": jnp.ones((2, 2))}
      >>> updates, _ = tx.update(x, tx.init(x), x, phase=0)
      >>> [f"{update[0, 0]:.1f}" for update in updates.values()]
      ['-1.5', '-0.1']
    """
    blocks.check_momentum(momentum=momentum, b1=b1, b2=b2)
    blocks.check_not_negative(
        weight_decay=weight_decay, adam_scale=adam_scale, embedding_scale=embedding_scale
    )
    try:
        pattern = re.compile(adam_for, re.IGNORECASE)
    except re.error as error:
        raise ValueError(f"{adam_for=} must be a regular expression: {error}") from None

    def is_embedding(path: jax.tree_util.KeyPath) -> bool:
        return bool(pattern.search(jax.tree_util.keystr(path, simple=True, separator=".")))

    def axes(path: jax.tree_util.KeyPath, x: jax.Array) -> PyTree:
        if x.ndim not in (2, 3) or is_embedding(path):
            return None
        return optax.contrib.MuonDimensionNumbers(x.ndim - 2, x.ndim - 1)

    def adam_schedule(count: jax.typing.ArrayLike) -> jax.typing.ArrayLike:
        return adam_scale * learning_rate(count)

    inner = optax.contrib.muon(
        learning_rate,
        adam_learning_rate=adam_schedule if callable(learning_rate) else adam_scale * learning_rate,
        beta=momentum,
        weight_decay=weight_decay,
        adam_b1=b1,
        adam_b2=b2,
        muon_weight_dimension_numbers=lambda params: jax.tree.map_with_path(axes, params),
        consistent_rms=0.2,
    )

    def scale(path: jax.tree_util.KeyPath, update: jax.Array) -> jax.Array:
        return embedding_scale * update if is_embedding(path) else update

    # `optax.chain` would nest the state, whose layout existing checkpoints depend on.
    def update_fn(
        grads: optax.Updates, state: optax.OptState, params: optax.Params | None = None
    ) -> tuple[optax.Updates, optax.OptState]:
        updates, state = inner.update(grads, state, params)
        return jax.tree.map_with_path(scale, updates), state

    scaled = optax.GradientTransformation(inner.init, update_fn)
    return blocks.prepared(decentralize(scaled, gossip, order), 0.0, clip_norm)
