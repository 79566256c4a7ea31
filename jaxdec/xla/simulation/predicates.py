"""Gives a `lax.cond` or a `lax.while_loop` one predicate for all simulated nodes.

With a predicate for each node, `jax.vmap` runs both branches, and refuses an `io_callback`.
"""

from typing import Any

import jax


@jax.custom_batching.custom_vmap
def on_any_simulated_node(flag: jax.Array) -> jax.Array:
    """Returns whether `flag` is true for any item of the enclosing `jax.vmap`s."""
    return flag


@on_any_simulated_node.def_vmap
def _any_of_batch(_size: int, _is_batched: Any, flags: jax.Array) -> tuple[jax.Array, bool]:
    return on_any_simulated_node(flags.any()), False
