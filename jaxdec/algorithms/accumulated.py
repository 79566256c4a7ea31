"""A variant of Adam that updates its stored moments from the mean gradient of several steps."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks


class AccumulatedAdamState(NamedTuple):
    """State of `scale_by_accumulated_adam`."""

    steps: jax.Array  # The number of completed steps, an int32 scalar.
    mu: optax.Updates  # The first moment M of the window-averaged gradients.
    nu: optax.Updates  # The second moment V of the window-averaged gradients.
    window_mean: optax.Updates  # The current window's gradient sum, divided by the window length.


def scale_by_accumulated_adam(
    window: int = 1, b1: float = 0.9, b2: float = 0.999, eps: float = 1e-8
) -> optax.GradientTransformation:
    """Rescales gradients like Adam, but updates the stored moments once per window of s steps.

    M and V are the stored first and second moments, and b accumulates the window's mean gradient.
    All three start at zero. Steps t count from 0, and k = ⌊t/s⌋ + 1 is the number of the current
    window. From its gradient g, each step computes temporary moments m and v, and the direction u:

        m = β₁ M + (1 − β₁) g;  v = β₂ V + (1 − β₂) g²;  b ← b + g/s
        u = (m / (1 − β₁ᵏ)) / (√(v / (1 − β₂ᵏ)) + ε)

    At the end of a window, M ← β₁ M + (1 − β₁) b, V ← β₂ V + (1 − β₂) b² and b ← 0. Averaging
    before squaring reduces the noise from small per-node batches, and the moments span s times as
    many steps (arXiv 2410.11998).

    Args:
      window: The window length s. Use about 4 for 8 nodes and 8 for 16. A window of 1 is Adam.
      b1: The decay rate β₁ of the first moment, in [0, 1).
      b2: The decay rate β₂ of the second moment, in [0, 1).
      eps: The constant ε that is added to the denominator, outside the square root.

    Returns:
      An optax transform that maps the gradient g to the direction u.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.algorithms import scale_by_accumulated_adam
      >>> tx = scale_by_accumulated_adam(window=2)
      >>> state = tx.init(jnp.zeros(()))
      >>> for gradient in (1.0, -1.0, 2.0):
      ...     update, state = tx.update(jnp.asarray(gradient), state)
      ...     print(f"{update:.3f}")
      1.000
      -1.000
      0.744
    """
    if not blocks.is_traced(window) and window < 1:
        raise ValueError(f"window={window} must be at least 1; use window=1 for plain Adam")
    blocks.check_momentum(b1=b1, b2=b2)
    blocks.check_not_negative(eps=eps)

    def init_fn(params: optax.Params) -> AccumulatedAdamState:
        zeros = optax.tree.zeros_like(params)
        return AccumulatedAdamState(jnp.zeros([], jnp.int32), zeros, zeros, zeros)

    def update_fn(
        updates: optax.Updates, state: AccumulatedAdamState, params: optax.Params | None = None
    ) -> tuple[optax.Updates, AccumulatedAdamState]:
        del params
        k = state.steps // window + 1
        closes = (state.steps + 1) % window == 0

        bias1, bias2 = 1 - b1**k, 1 - b2**k

        def direction(g: jax.Array, mu: jax.Array, nu: jax.Array) -> jax.Array:
            m = (b1 * mu + (1 - b1) * g) / bias1.astype(g.dtype)
            v = (b2 * nu + (1 - b2) * g * g.conj()) / bias2.astype(g.dtype)
            return m / (jnp.sqrt(v) + eps)

        def close(decay: float, moment: jax.Array, new: jax.Array) -> jax.Array:
            return jnp.where(closes, decay * moment + (1 - decay) * new, moment)

        mean = jax.tree.map(lambda b, g: b + g / window, state.window_mean, updates)
        new_state = AccumulatedAdamState(
            steps=optax.safe_increment(state.steps),
            mu=jax.tree.map(lambda mu, b: close(b1, mu, b), state.mu, mean),
            nu=jax.tree.map(lambda nu, b: close(b2, nu, b * b.conj()), state.nu, mean),
            window_mean=jax.tree.map(lambda b: jnp.where(closes, jnp.zeros_like(b), b), mean),
        )
        return jax.tree.map(direction, updates, state.mu, state.nu), new_state

    return optax.GradientTransformation(init_fn, update_fn)
