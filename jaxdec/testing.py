"""Checks your own algorithm against its update rule, written with dense matrices."""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
import optax

from jaxdec import algorithms, nodes
from jaxdec._typing import PyTree
from jaxdec.gossip import Gossip
from jaxdec.topology import Topology, ring

_RATE, _DIMENSION, _TOLERANCE = 0.05, 5, 1e-10

__all__ = ["check_algorithm"]


def check_algorithm(
    algorithm: str | Callable[..., optax.GradientTransformationExtraArgs],
    recursion: Callable[..., np.ndarray],
    topology: Topology | None = None,
    *,
    steps: int = 20,
    modes: Sequence[str] = ("simulate", "mesh"),
    **hyperparameters: Any,
) -> None:
    """Asserts that an algorithm follows a NumPy recursion to 1e-10, in float64.

    All nodes start from the same vector, and each minimizes a different quadratic.

    Args:
      algorithm: An algorithm's name, or a function `(gossip, learning_rate, **hyperparameters)`
        that returns an optax transform.
      recursion: A function `(X, G, W, rate, state, **hyperparameters)` that returns the next X.
        X and its gradient G have one row per node, and W is the step's mixing matrix. `state` is a
        dict for buffers, in which a missing entry starts as zeros like X.
      topology: The graph. Defaults to a ring of four nodes.
      steps: The number of steps to compare.
      modes: The execution modes to check. "mesh" needs one device per node.
      **hyperparameters: Passed to both `algorithm` and `recursion`.

    Raises:
      AssertionError: If the models differ at some step.
      ValueError: If a mode is unknown, or there are too few devices for a mesh.

    Examples:
      >>> import jaxdec
      >>> def recursion(X, G, W, rate, state, momentum):
      ...     state["m"] = momentum * state["m"] + G
      ...     return W @ (X - rate * state["m"])
      >>> jaxdec.testing.check_algorithm("dmsgd", recursion, modes=["simulate"], momentum=0.8)
    """
    if not modes or set(modes) - {"simulate", "mesh"}:
        raise ValueError(f"{modes=} must be a list with 'simulate', 'mesh' or both")
    topology = topology or ring(4)
    rng, shape = np.random.default_rng(0), (topology.n, _DIMENSION)
    curvature, target = rng.uniform(0.5, 2, shape), rng.normal(size=shape)
    expected = [np.tile(rng.normal(size=_DIMENSION), (topology.n, 1))]
    buffers: dict[str, Any] = collections.defaultdict(lambda: np.zeros(shape))
    for t in range(steps):
        X, W = expected[-1].copy(), topology.matrix(t)
        expected.append(
            recursion(X, curvature * (X - target), W, _RATE, buffers, **hyperparameters)
        )

    def step(x: PyTree, state: PyTree, grads: PyTree, key: jax.Array, *, phase: int) -> PyTree:
        updates, state = tx.update(grads, state, x, phase=phase, key=key)
        return optax.apply_updates(x, updates), state

    make = (
        functools.partial(algorithms.by_name, algorithm)
        if isinstance(algorithm, str)
        else algorithm
    )
    with jax.enable_x64(True):
        tx = make(Gossip(topology), optax.constant_schedule(_RATE), **hyperparameters)
        for mode in modes:
            lift: Callable[..., Any] = nodes.simulate
            if mode == "mesh":
                lift = functools.partial(nodes.on_mesh, mesh=nodes.make_mesh(topology.n))
            lifted = lift(step, in_axes=(0, 0, 0, None), donate_argnums=())
            x, state = expected[0], lift(tx.init, donate_argnums=())(expected[0])
            for t, wanted in enumerate(expected[1:]):
                grads, phase = curvature * (x - target), topology.phase(t)
                x, state = jax.block_until_ready(
                    lifted(x, state, grads, jax.random.key(t), phase=phase)
                )
                x = np.asarray(x)
                error = np.abs(x - wanted).max() / max(1, np.abs(wanted).max())
                if not error <= _TOLERANCE:
                    raise AssertionError(
                        f"the algorithm differs from the recursion by {error:.2g} after step "
                        f"{t + 1} on {topology.name}, in mode {mode!r}"
                    )
