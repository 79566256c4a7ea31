"""Decentralized Muon."""

import functools
import math
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks, matrices
from jaxdec.algorithms.decentralize import decentralize
from jaxdec.algorithms.matrices import NO_MATRIX
from jaxdec.errors import first_few, warn
from jaxdec.gossip import Gossip

# The usual names of embeddings and output layers, in a parameter's dotted path.
EMBEDDINGS_AND_HEADS = r"embed|(^|[._])(positions|wte|wpe|head|classifier|logits)(\.|$)"

_ITERATIONS = 5
_RMS = 0.2  # The root mean square of an update, as is typical of Adam.
# The products of matrices with at most this many rows or columns, such as LoRA's factors, are too
# small to fill a device, so all layers of a stack are multiplied at once.
_THIN = 64
_SHOWN = 3  # Names in a warning.


def muon(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.95,
    order: blocks.Order = "awc",
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    *,
    decay: blocks.Decay | None = None,
    matrix_axes: str = "",
    dtype: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized Muon, which orthogonalizes the momentum of each weight matrix.

    This is `muon_adamw`, except that embeddings and output layers use Muon too, and that a
    parameter with more than two axes that it cannot recognize uses Adam, with a warning. For
    language models, prefer `muon_adamw`.

    Args:
      gossip: The gossip operator. Its mixing matrices must be doubly stochastic.
      learning_rate: The learning rate, a number or an optax schedule.
      momentum: The momentum coefficient for weight matrices, in [0, 1).
      order: "awc" (adapt while communicating) averages the old parameters with the neighbours, and
        adds the update. "atc" (adapt, then combine) adds the update first, and averages the result.
      weight_decay: The decoupled weight decay.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay. See `muon_adamw`.
      matrix_axes: The axes of parameters that Muon cannot recognize. See `muon_adamw`.
      dtype: The dtype of the matrix products. See `muon_adamw`.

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
    inner = local_muon(learning_rate, momentum, weight_decay, decay, matrix_axes, dtype)
    return blocks.with_clipping_and_l2(decentralize(inner, gossip, order), 0.0, clip_norm)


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
    decay: blocks.Decay | None = None,
    adam_for: str = EMBEDDINGS_AND_HEADS,
    adam_scale: float = 1.0,
    embedding_scale: float = 1.0,
    matrix_axes: str = "",
    dtype: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized Muon for a model's hidden matrices, with Adam for everything else.

    Muon updates the kernels of linear layers and LoRA's factors. The heads of an attention
    projection form one matrix, and each layer of a stack is orthogonalized separately. Adam updates
    embeddings, the output layer, biases, norms and convolutions. Matrix updates are scaled to an
    RMS of about 0.2, so that one learning rate suits both. As in `optax.contrib.muon`, both use
    Nesterov momentum.

    Parameters are recognized by their names and shapes. Where those do not tell, `init` warns, and
    takes three axes for a stack of matrices, and leaves more axes to Adam.

    Args:
      gossip: The gossip operator. Its mixing matrices must be doubly stochastic.
      learning_rate: The learning rate, a number or an optax schedule.
      momentum: Muon's momentum coefficient, in [0, 1).
      b1: The decay rate β₁ of Adam's first moment, in [0, 1).
      b2: The decay rate β₂ of Adam's second moment, in [0, 1).
      order: "awc" (adapt while communicating) averages the old parameters with the neighbours, and
        adds the update. "atc" (adapt, then combine) adds the update first, and averages the result.
      weight_decay: The decoupled weight decay.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: None for those that Muon updates, "matrices" for those with at
        least two axes, or "all".
      adam_for: A regular expression that finds the embeddings and the output layer. It is searched
        in each parameter's path, such as "blocks.0.up.kernel", ignoring case. The default finds
        paths that contain "embed", and modules named `head`, `lm_head`, `classifier`, `logits`,
        `positions`, `wte` or `wpe`.
      adam_scale: Adam's learning rate, as a multiple of Muon's.
      embedding_scale: A further factor on the learning rate of the parameters that `adam_for`
        finds. Embeddings often train best at a rate that is too high for biases and norms.
      matrix_axes: The axes of parameters that Muon cannot recognize, as in "qkv:ioo gains:adam".
        Before each colon is a regular expression for paths. After it, each axis has the letter i
        for inputs, o for outputs, or s if separate matrices are stacked along it. The first rule
        with the right number of letters applies. "adam" leaves parameters to Adam.
      dtype: "bfloat16" or "float32" for the matrix products. By default, they have the dtype of the
        parameters, but the trainer chooses bfloat16 if the model computes in it.

    Returns:
      An optax transform. Call its `update` inside a function wrapped by `jaxdec.nodes.simulate` or
      `jaxdec.nodes.on_mesh`. The keyword `phase` of `update` is the step number, which selects the
      mixing matrix.

    Raises:
      ValueError: If a hyperparameter is out of range, or `adam_for` or `matrix_axes` is malformed.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> tx = jaxdec.algorithms.muon_adamw(jaxdec.Gossip(jaxdec.topology.isolated(1)), 1.0)
      >>> x = {"embedding": jnp.ones((2, 2)), "kernel": jnp.ones((2, 2))}
      >>> updates, _ = tx.update(x, tx.init(x), x, phase=0)
      >>> [f"{update[0, 0]:.1f}" for update in updates.values()]
      ['-1.5', '-0.1']
    """
    inner = local_muon_adamw(
        learning_rate,
        momentum,
        weight_decay,
        decay,
        matrix_axes,
        dtype,
        b1=b1,
        b2=b2,
        adam_for=adam_for,
        adam_scale=adam_scale,
        embedding_scale=embedding_scale,
    )
    return blocks.with_clipping_and_l2(decentralize(inner, gossip, order), 0.0, clip_norm)


def local_muon(
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.95,
    weight_decay: float = 0.0,
    decay: blocks.Decay | None = None,
    matrix_axes: str = "",
    dtype: str | None = None,
) -> optax.GradientTransformation:
    """Returns the optimizer of `muon`, without gossip and clipping."""
    blocks.check_momentum(momentum=momentum)
    blocks.check_not_negative(weight_decay=weight_decay)
    adam = _adam(learning_rate, weight_decay, decay)
    choice = Choice(None, matrix_axes)
    return _partition(choice, adam, learning_rate, momentum, weight_decay, dtype)


def local_muon_adamw(
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.95,
    weight_decay: float = 0.0,
    decay: blocks.Decay | None = None,
    matrix_axes: str = "",
    dtype: str | None = None,
    *,
    b1: float = 0.9,
    b2: float = 0.999,
    adam_for: str = EMBEDDINGS_AND_HEADS,
    adam_scale: float = 1.0,
    embedding_scale: float = 1.0,
) -> optax.GradientTransformation:
    """Returns the optimizer of `muon_adamw`, without gossip and clipping."""
    blocks.check_momentum(momentum=momentum, b1=b1, b2=b2)
    blocks.check_not_negative(
        weight_decay=weight_decay, adam_scale=adam_scale, embedding_scale=embedding_scale
    )
    choice = Choice(adam_for, matrix_axes)

    def adam_schedule(count: jax.typing.ArrayLike) -> jax.typing.ArrayLike:
        return adam_scale * learning_rate(count)

    adam_rate = adam_schedule if callable(learning_rate) else adam_scale * learning_rate
    adam = _adam(adam_rate, weight_decay, decay, b1=b1, b2=b2)
    inner = _partition(choice, adam, learning_rate, momentum, weight_decay, dtype)

    def scale(name: str, update: jax.Array) -> jax.Array:
        return embedding_scale * update if choice.is_embedding(name) else update

    # `optax.chain` would nest the state, whose layout existing checkpoints depend on.
    def update_fn(
        grads: optax.Updates, state: optax.OptState, params: optax.Params | None = None
    ) -> tuple[optax.Updates, optax.OptState]:
        updates, state = inner.update(grads, state, params)
        leaves, structure = jax.tree.flatten(updates)
        return jax.tree.unflatten(structure, map(scale, matrices.names(updates), leaves)), state

    return optax.GradientTransformation(inner.init, update_fn)


LOCAL_MUON: dict[str, Callable[..., optax.GradientTransformation]] = {
    "muon": local_muon,
    "muon_adamw": local_muon_adamw,
}


class Chosen(NamedTuple):
    """How one parameter is updated."""

    name: str
    shape: tuple[int, ...]
    layout: str  # See `matrices`.
    is_guess: bool


class Choice:
    """Chooses between Muon and Adam for each parameter.

    Args:
      adam_for: The argument of `muon_adamw`, or None for `muon`.
      matrix_axes: The argument of both.
    """

    def __init__(self, adam_for: str | None, matrix_axes: str):
        try:
            self._embeddings = None if adam_for is None else re.compile(adam_for, re.IGNORECASE)
        except re.error as error:
            raise ValueError(f"{adam_for=} must be a regular expression: {error}") from None
        self._matrix_axes = matrix_axes
        self._rules = matrices.parse(matrix_axes)

    def is_embedding(self, name: str) -> bool:
        return bool(self._embeddings and self._embeddings.search(name))

    def by_rank(self, name: str, rank: int) -> str:
        """Returns the layout that the number of axes suggests."""
        ranks = (2,) if self._embeddings is None else (2, 3)
        is_matrix = rank in ranks and not self.is_embedding(name)
        return matrices.by_rank(rank) if is_matrix else NO_MATRIX

    def __call__(self, params: PyTree) -> list[Chosen]:
        """Returns the choice for each leaf.

        Raises:
          ValueError: If a rule of `matrix_axes` fits no parameter.
        """
        chosen = []
        unused = set(self._rules)
        shapes = map(jnp.shape, jax.tree.leaves(params))
        every = zip(matrices.names(params), shapes, matrices.layouts(params), strict=True)
        for name, shape, found in every:
            rules = [
                (pattern, layout)
                for pattern, layout in self._rules
                if pattern.search(name) and (layout == NO_MATRIX or len(layout) == len(shape))
            ]
            unused -= set(rules)
            known = rules[0][1] if rules else NO_MATRIX if self.is_embedding(name) else found
            chosen.append(Chosen(name, shape, known or self.by_rank(name, len(shape)), not known))
        for pattern, layout in filter(unused.__contains__, self._rules):
            raise ValueError(
                f"matrix_axes={self._matrix_axes!r} has '{pattern.pattern}:{layout}', which fits "
                f"no parameter of Muon's model; use a part of a path such as {chosen[-1].name!r}, "
                "and one letter per axis"
            )
        return chosen


def _warn_of_guesses(chosen: list[Chosen]) -> None:
    guesses = [f"{x.name} {list(x.shape)} as {x.layout}" for x in chosen if x.is_guess]
    if guesses:
        warn(
            "Muon cannot tell which axes form a matrix, and treats "
            f"{first_few(guesses, _SHOWN)}; set the algorithm's matrix_axes='PATTERN:AXES', "
            f"with i (input), o (output) or s (stack) for each axis, or 'PATTERN:{NO_MATRIX}'"
        )


def _adam(
    rate: optax.ScalarOrSchedule, weight_decay: float, decay: blocks.Decay | None, **betas: Any
) -> optax.GradientTransformation:
    """Returns the optimizer of the parameters that Muon does not update."""
    if decay is None:
        return optax.adamw(rate, **betas, weight_decay=0.0, nesterov=True)
    mask = blocks.decay_mask(decay)
    return optax.adamw(rate, **betas, weight_decay=weight_decay, mask=mask, nesterov=True)


def _partition(
    choice: Choice,
    adam: optax.GradientTransformation,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float,
    weight_decay: float,
    dtype: str | None,
) -> optax.GradientTransformation:
    """Combines Muon with `adam`. The state has the structure of `optax.contrib.muon`'s."""
    if dtype not in (None, "bfloat16", "float32"):
        raise ValueError(f"{dtype=} is unknown to Muon; use 'bfloat16' or 'float32'")

    def transform(params: PyTree, chosen: list[Chosen]) -> optax.GradientTransformation:
        layouts = [each.layout for each in chosen if each.layout != NO_MATRIX]
        orthogonal = optax.chain(
            _orthogonalized_momentum(momentum, layouts, dtype),
            optax.stateless(lambda updates, _: _map(_scaled, updates, layouts)),
            optax.add_decayed_weights(weight_decay),
            optax.scale_by_learning_rate(learning_rate),
        )
        labels = ["adam" if each.layout == NO_MATRIX else "muon" for each in chosen]
        tree = jax.tree.unflatten(jax.tree.structure(params), labels)
        return optax.partition({"muon": orthogonal, "adam": adam}, lambda _: tree)

    def init_fn(params: optax.Params) -> optax.OptState:
        chosen = choice(params)
        _warn_of_guesses(chosen)
        return transform(params, chosen).init(params)

    def update_fn(
        grads: optax.Updates, state: optax.OptState, params: optax.Params | None = None
    ) -> tuple[optax.Updates, optax.OptState]:
        return transform(grads, choice(grads)).update(grads, state, params)

    return optax.GradientTransformation(init_fn, update_fn)


def _map(f: Callable[[jax.Array, str], jax.Array], tree: PyTree, layouts: list[str]) -> PyTree:
    leaves, structure = jax.tree.flatten(tree)
    return jax.tree.unflatten(structure, map(f, leaves, layouts))


def _orthogonalized_momentum(
    momentum: float, layouts: list[str], dtype: str | None
) -> optax.GradientTransformation:
    """Like `optax.contrib.scale_by_muon`, which multiplies whole stacks in the momentum's dtype."""

    def update_fn(
        grads: optax.Updates, state: optax.contrib.MuonState, params: optax.Params | None = None
    ) -> tuple[optax.Updates, optax.contrib.MuonState]:
        del params
        mu = optax.tree.update_moment(grads, state.mu, momentum, 1)
        count = optax.safe_increment(state.count)
        ahead = optax.tree.update_moment(
            optax.tree.bias_correction(grads, momentum, count),
            optax.tree.bias_correction(mu, momentum, optax.safe_increment(count)),
            momentum,
            1,
        )
        each = functools.partial(_orthogonalize, coefficients=state.ns_coeffs, dtype=dtype)
        return _map(each, ahead, layouts), state._replace(count=count, mu=mu)

    return optax.GradientTransformation(optax.contrib.scale_by_muon().init, update_fn)


def _sizes(x: jax.Array, layout: str) -> list[int]:
    """Returns the number of matrices in `x`, and their numbers of rows and columns."""
    axes = list(zip(x.shape, layout, strict=True))
    return [math.prod(size for size, letter in axes if letter == kind) for kind in "sio"]


def _scaled(x: jax.Array, layout: str) -> jax.Array:
    return _RMS * math.sqrt(max(_sizes(x, layout)[1:])) * x


def _orthogonalize(
    x: jax.Array, layout: str, coefficients: jax.Array, dtype: str | None
) -> jax.Array:
    order = sorted(range(x.ndim), key=lambda axis: "sio".index(layout[axis]))
    ordered = x.transpose(order)
    stack = ordered.reshape(_sizes(x, layout))
    if dtype is not None and not jnp.iscomplexobj(x):
        stack = stack.astype(dtype)
    one = functools.partial(_newton_schulz, coefficients=coefficients)
    if len(stack) == 1 or min(stack.shape[1:]) <= _THIN:
        stack = jax.vmap(one)(stack)
    else:  # Unlike `lax.map`, this needs no second stack for the results.
        stack = jax.lax.fori_loop(0, len(stack), lambda i, x: x.at[i].set(one(x[i])), stack)
    return stack.astype(x.dtype).reshape(ordered.shape).transpose(np.argsort(order))


def _newton_schulz(x: jax.Array, coefficients: jax.Array) -> jax.Array:
    """Moves the singular values of a matrix towards 1. Only products use less than float32."""
    if x.shape[0] > x.shape[1]:
        return _newton_schulz(x.T, coefficients).T
    wide = jnp.promote_types(x.dtype, jnp.float32)
    a, b, c = coefficients.astype(wide)

    def iterate(_: jax.Array, x: jax.Array) -> jax.Array:
        gram = x @ x.T.conj()
        factor = (b * gram.astype(wide) + c * (gram @ gram).astype(wide)).astype(x.dtype)
        return (a * x.astype(wide) + (factor @ x).astype(wide)).astype(x.dtype)

    normalized = x.astype(wide) / (jnp.linalg.norm(x.astype(wide)) + 1e-8)
    return jax.lax.fori_loop(0, _ITERATIONS, iterate, normalized.astype(x.dtype))
