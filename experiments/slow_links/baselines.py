"""All-reduce and DiLoCo with messages in any wire format.

jaxdec's `allreduce` always sends float32, which would flatter the other methods. Unlike jaxdec's
`diloco`, this one drops its rounding errors.
"""

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.flatten_util import ravel_pytree

from jaxdec import wire


def mean_over_nodes(nodes: int, dtype: str) -> optax.GradientTransformationExtraArgs:
    """Averages updates by a reduce-scatter and an all-gather, which both send `dtype`.

    Like a ring all-reduce, each node sends 2 (n − 1)/n of the update. Values are rounded twice.
    """
    form = wire.wire_format(dtype)

    def shifted(message: jax.Array, by: int) -> jax.Array:
        return lax.ppermute(message, "node", [(i, (i + by) % nodes) for i in range(nodes)])

    def mean(flat: jax.Array, key: jax.Array) -> jax.Array:
        node, others = lax.axis_index("node"), range(1, nodes)
        keys = jax.random.split(jax.random.fold_in(key, node), nodes)
        shards = jnp.pad(flat, (0, -flat.size % nodes)).reshape(nodes, -1)
        shards = shards[(node + jnp.arange(nodes)) % nodes]  # Shard k is for the node k ahead.
        decode = jax.vmap(form.encode(shards[0], key)[1])
        messages = jax.vmap(lambda x, key: form.encode(x, key)[0])(shards, keys)
        total = shards[0] + decode(jnp.stack([shifted(messages[k], k) for k in others])).sum(0)
        own = form.encode(total / nodes, keys[0])[0]
        means = decode(jnp.stack([own, *(shifted(own, k) for k in others)]))
        return means[(node - jnp.arange(nodes)) % nodes].reshape(-1)[: flat.size]

    def update(
        updates: optax.Updates,
        state: optax.OptState,
        params: object,
        *,
        key: jax.Array,
        **_: object,
    ) -> tuple[optax.Updates, optax.OptState]:
        if dtype == "float32":
            return lax.pmean(updates, "node"), state
        flat, unravel = ravel_pytree(updates)
        return unravel(mean(flat, key)), state

    return optax.GradientTransformationExtraArgs(optax.init_empty_state, update)


def diloco(
    nodes: int, dtype: str, learning_rate: float | jax.Array, momentum: float | jax.Array
) -> optax.GradientTransformationExtraArgs:
    """Creates DiLoCo's outer optimizer. It rounds the outer gradient rather than the model."""
    nesterov = optax.sgd(learning_rate, momentum, nesterov=True)
    return optax.chain(mean_over_nodes(nodes, dtype), nesterov)
