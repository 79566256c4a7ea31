"""Checks your own algorithm against its update rule, written with dense matrices."""

import collections
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from jaxdec import algorithms, nodes
from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.gossip import Gossip, selection
from jaxdec.topology import Topology, ring

_RATE, _DIMENSION, _STEPS, _TOLERANCE = 0.05, 5, 20, 1e-10

__all__ = ["check_algorithm"]


def check_algorithm(
    algorithm: str | Callable[..., optax.GradientTransformationExtraArgs],
    recursion: Callable[..., np.ndarray],
    topology: Topology | None = None,
    *,
    steps: int | None = None,
    modes: Sequence[str] = ("simulate", "mesh"),
    params: PyTree = None,
    **hyperparameters: Any,
) -> None:
    """Asserts that an algorithm follows a NumPy recursion to 1e-10, in float64.

    All nodes start from the same parameters, and each minimizes a different quadratic.

    Args:
      algorithm: An algorithm's name, or a function `(gossip, learning_rate, **hyperparameters)`
        that returns an optax transform.
      recursion: A function `(X, G, W, rate, state, **hyperparameters)` that returns the next X.
        X and its gradient G have one row per node, and W is the step's mixing matrix. `state` is a
        dict for buffers, in which a missing entry starts as zeros like X. The function may also
        require `step`, which counts from 0, and `mixing`: `mixing(K)` is the matrix that
        `gossip(..., every=K)` applies in this step, or the identity if that sends nothing.
      topology: The graph. Defaults to a ring of four nodes.
      steps: The number of steps to compare. The default is 20, or twice the longest period.
      modes: The execution modes to check. "mesh" needs one device per node.
      params: A pytree of arrays with the shapes of the parameters. A row of X holds them flattened,
        in the order of `jax.tree.leaves`. Defaults to one vector of five numbers.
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
    make = (
        functools.partial(algorithms.by_name, algorithm)
        if isinstance(algorithm, str)
        else algorithm
    )
    with jax.enable_x64(True):
        tx = make(
            Gossip(topology, allow_unstable=True), optax.constant_schedule(_RATE), **hyperparameters
        )
        problem = _Problem(keywords.tolerant(tx), topology, params)
        args, longest = problem.keywords_and_period()
        if keywords.STEP not in args:
            keywords.check_default_step(tx)
        steps = max(_STEPS, 2 * longest) if steps is None else steps
        expected = problem.expected(recursion, steps, hyperparameters)
        for mode in modes:
            lift: Callable[..., Any] = nodes.simulate
            if mode == "mesh":
                lift = functools.partial(nodes.on_mesh, mesh=nodes.make_mesh(topology.n))
            step = functools.partial(problem.step, args)
            lifted = lift(step, in_axes=(0, 0, 0, None), donate_argnums=())
            x, state = problem.start, lift(problem.init, donate_argnums=())(problem.start)
            for t, wanted in enumerate(expected):
                x, state = jax.block_until_ready(
                    lifted(x, state, problem.quadratics, np.int32(t), phase=t)
                )
                x = np.asarray(x)
                error = np.abs(x - wanted).max() / max(1, np.abs(wanted).max())
                if not error <= _TOLERANCE:
                    raise AssertionError(
                        f"the algorithm differs from the recursion by {error:.2g} after step "
                        f"{t + 1} on {topology.name}, in mode {mode!r}"
                    )


class _Problem:
    """A random quadratic for each node. Parameters are flat, except inside the algorithm."""

    def __init__(
        self, tx: optax.GradientTransformationExtraArgs, topology: Topology, params: PyTree
    ):
        like = np.zeros(_DIMENSION) if params is None else params
        flat, self._unravel = ravel_pytree(jax.tree.map(lambda x: np.zeros(np.shape(x)), like))
        rng = np.random.default_rng(0)
        shape = (topology.n, flat.size)
        self._tx = tx
        self._topology = topology
        self.quadratics = rng.uniform(0.5, 2, shape), rng.normal(size=shape)  # Curvature, target.
        self.start = np.tile(rng.normal(size=flat.size), (topology.n, 1))

    def init(self, x: jax.Array) -> optax.OptState:
        return self._tx.init(self._unravel(x))

    def step(
        self, args: Sequence[str], x: jax.Array, state: Any, quadratic: Any, t: Any, *, phase: int
    ) -> tuple[jax.Array, optax.OptState]:
        """Takes one node's step. The algorithm gets the keywords `args`."""
        curvature, target = quadratic

        def value_fn(params: PyTree) -> jax.Array:
            return jnp.sum(curvature * (ravel_pytree(params)[0] - target) ** 2) / 2

        params = self._unravel(x)
        grads = self._unravel(curvature * (x - target))
        offered = {keywords.STEP: t, "value": value_fn(params), "grad": grads}
        offered |= dict.fromkeys(keywords.FUNCTIONS, value_fn)
        offered[keywords.NODE_KEY] = jax.random.fold_in(
            jax.random.key(t), jax.lax.axis_index("node")
        )
        extra = {"phase": phase, "key": jax.random.key(t)} | {name: offered[name] for name in args}
        updates, state = self._tx.update(grads, state, params, **extra)
        return ravel_pytree(optax.apply_updates(params, updates))[0], state

    def keywords_and_period(self) -> tuple[tuple[str, ...], int]:
        """Returns the keywords that the algorithm requires, and its largest value of `every`."""

        def first_step(args: Sequence[str], x: jax.Array, quadratic: Any) -> Any:
            return self.step(args, x, self.init(x), quadratic, jnp.int32(0), phase=0)

        errors = []
        for args in keywords.CHOICES:
            mapped = jax.vmap(functools.partial(first_step, args), axis_name="node")
            try:
                traced = jax.make_jaxpr(mapped)(self.start, self.quadratics)
            except keywords.MISMATCHES as error:
                errors.append(error)
                continue
            return args, max(selection.periods(traced.jaxpr), default=1)
        raise errors[-1]

    def expected(
        self, recursion: Callable[..., np.ndarray], steps: int, hyperparameters: dict[str, Any]
    ) -> list[np.ndarray]:
        """Returns the models after each step of a recursion."""
        parameters = list(inspect.signature(recursion).parameters.values())[5:]
        required = {each.name for each in parameters if each.default is each.empty}
        curvature, target = self.quadratics
        buffers: dict[str, Any] = collections.defaultdict(lambda: np.zeros(target.shape))
        models = [self.start]
        for t in range(steps):
            offered = {keywords.STEP: t, "mixing": functools.partial(self._mixing, t)}
            extra = {name: x for name, x in offered.items() if name in required} | hyperparameters
            X, W = models[-1].copy(), self._topology.matrix(t)
            models.append(recursion(X, curvature * (X - target), W, _RATE, buffers, **extra))
        return models[1:]

    def _mixing(self, step: int, every: int) -> np.ndarray:
        if (step + 1) % every:
            return np.eye(self._topology.n)
        return self._topology.matrix(step // every)
