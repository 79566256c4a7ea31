"""Digests a model's weights, also if they are sharded over several hosts. Nothing is compiled."""

import json

import jax
import numpy as np

from jaxdec._arrays import is_key
from jaxdec._typing import PyTree
from jaxdec.data import digests
from jaxdec.run.program import Program

_ENTRIES = 2**16  # The most entries of an array that are compared.


def weight_digests(program: Program) -> tuple[dict[str, digests.Digest], digests.Digest | None]:
    """Returns digests of the initial models by name, and one of the frozen weights, if any.

    All processes must call this, and the first gets the result. Parameters that are created only
    when training starts are left out.
    """
    model, is_first = program.model, program.processes.is_first
    if program.starts is None:
        own = {"model": (None if model.initialize else model.params, model.statistics)}
    else:
        own = {
            f"model({node})": jax.tree.map(lambda x, i=i: x[i], program.starts)
            for i, node in enumerate(program.own_nodes)
        }
    initial = {k: _digest(x, True) for k, x in own.items() if is_first or program.starts}
    frozen = _digest(model.frozen, is_first) if jax.tree.leaves(model.frozen) else None
    everyone = list(map(json.loads, program.processes.gather(json.dumps([initial, frozen]))))
    initial = {name: x for each, _ in everyone for name, x in each.items()}
    shares = [x for _, x in everyone if x is not None]
    return initial, digests.join_digests(shares, in_order=False) if shares else None


def _digest(tree: PyTree, has_whole: bool) -> digests.Digest:
    """Digests this process's shards, and with `has_whole` the arrays that each process holds.

    All other entries count as zeros, so the digests of all processes add up to that of `tree`.
    """
    arrays = (jax.random.key_data(x) if is_key(x) else x for x in jax.tree.leaves(tree))
    parts = [digests.digest(_sample(x, has_whole)) for x in arrays]
    return digests.join_digests(parts or [digests.digest(np.zeros(1))], in_order=True)


def _sample(x: np.ndarray | jax.Array, has_whole: bool) -> np.ndarray:
    """Returns evenly spaced entries of an array."""
    stride = (x.size // _ENTRIES) | 1  # An even one would often stay within a few columns.
    chosen = np.unravel_index(np.arange(0, x.size, stride), x.shape or (1,))
    values = np.zeros(len(chosen[0]), complex if np.iscomplexobj(x) else float)
    if not isinstance(x, jax.Array) or x.is_fully_addressable:
        return values + np.atleast_1d(x)[chosen] if has_whole else values
    for shard in (each for each in x.addressable_shards if each.replica_id == 0):
        data = np.atleast_1d(shard.data)
        local = np.array(chosen) - [[each.start or 0] for each in shard.index or [slice(0)]]
        inside = ((local >= 0) & (local < np.array(data.shape)[:, None])).all(0)
        values[inside] = data[tuple(local[:, inside])]
    return values
