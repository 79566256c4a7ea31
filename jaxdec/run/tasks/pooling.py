"""Computes metrics that are functions of sums over examples from the sums of many batches.

A perplexity, an RMSE or an F1 score is no mean of the batches' values. A batch therefore also
reports the sums from which the loss computes such a metric. They are divided by the batch's weight,
so they are averaged like any other metric, and the loss's own equations are applied to the result.
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec.errors import warn
from jaxdec.run.tasks import wide
from jaxdec.xla.tracing.inlining import inline
from jaxdec.xla.tracing.jaxpr_edit import as_function

SUMS = "__sums__"  # The entry of a batch's metrics that holds its sums, as a vector.


class Pooling:
    """The part of a traced loss that computes some of its metrics from sums.

    Args:
      metrics: The loss's output for each of those metrics, in a trace without jitted calls.
      equations: The equations between the sums and the metrics.
      sums: The operands at which they begin, each with the power of the batch size with which it
        grows. That is 1 for a sum, and 0 for a mean.

    Attributes:
      names: The names of the metrics.
      size: The length of the vector of sums.
    """

    def __init__(
        self, metrics: Mapping[str, Any], equations: Sequence[Any], sums: Sequence[tuple[Any, int]]
    ):
        self._metrics, self._equations = metrics, equations
        self._sums, sizes = [x for x, _ in sums], [x.aval.size for x, _ in sums]
        powers = np.repeat([power for _, power in sums], sizes)
        self._adds_up, self._powers = powers != 0, np.where(powers != 0, powers, 1)
        self._ends = list(itertools.accumulate(sizes))
        self._of_sums = wide.function(equations, self._sums, list(metrics.values()))
        self.names, self.size = tuple(metrics), sum(sizes)

    @functools.cached_property
    def scalar_names(self) -> list[str]:
        """The names of the sums in training, whose metrics are scalars."""
        return [f"{SUMS}{i}" for i in range(self.size)]

    def with_sums(self, call: Callable[[], Any]) -> tuple[Any, jax.Array]:
        """Returns the result of a call of an `Objective`, and the sums that it has computed."""
        closed, shapes = jax.make_jaxpr(call, return_shape=True)()
        (jaxpr, constants), structure = inline(closed), jax.tree.structure(shapes)
        sums = self._find(jaxpr, jax.tree.unflatten(structure, jaxpr.outvars)[1])
        run = as_function(jaxpr, jaxpr.eqns, jaxpr.invars, [*jaxpr.outvars, *sums])
        values, count = run(*constants), len(jaxpr.outvars)
        result = jax.tree.unflatten(structure, values[:count])
        if not sums:
            warn(
                f"the loss computes {', '.join(self.names)} in another way for some batch sizes, "
                "so these metrics are means over batches, and not those of all examples"
            )
            return result, jnp.full(self.size, np.nan, np.float32)
        dtype = result[1][self.names[0]].dtype
        vector = jnp.concatenate([jnp.ravel(x).astype(dtype) for x in values[count:]])
        return result, jax.lax.stop_gradient(vector)

    def per_weight(self, sums: jax.Array, weight: Any) -> jax.Array:
        """Returns a batch's sums in the form that is averaged over batches by their `weight`."""
        if (self._powers != 1).any():
            sums = jnp.where(self._powers == 1, sums, sums ** (1 / self._powers).astype(sums.dtype))
        return jnp.where(self._adds_up, sums / jnp.asarray(weight, sums.dtype), sums)

    def metrics(
        self, means: np.ndarray, weight: np.ndarray, averaged: Mapping[str, Any]
    ) -> dict[str, np.ndarray]:
        """Returns the metrics of some batches together, for any number of models.

        Args:
          means: The weighted means of `per_weight` over the batches, as [..., size].
          weight: The sum of the batches' weights, as [...].
          averaged: The weighted means of the batches' metrics. They remain where sums are missing.
        """
        sums = np.where(self._adds_up, means * np.asarray(weight)[..., None], means)
        with np.errstate(all="ignore"):
            flat = sums.reshape(-1, self.size) ** self._powers
        parts = zip(self._sums, np.split(flat, self._ends[:-1], axis=1), strict=True)
        found = self._of_sums([x.reshape(len(x), *v.aval.shape) for v, x in parts], len(flat))
        is_missing = np.isnan(sums).any(-1)
        return {
            name: np.where(is_missing, averaged[name], x.reshape(is_missing.shape).astype(float))
            for name, x in zip(self.names, found, strict=True)
        }

    def growing(self) -> set[str]:
        """Returns the metrics that grow with the number of examples, such as a count."""
        rng = np.random.default_rng(0)
        means, nothing = rng.uniform(0.4, 0.6, self.size), dict.fromkeys(self.names, np.nan)
        found = self.metrics(means, np.array([1e4, 1e6]), nothing)
        return {
            k for k, x in found.items() if not np.isclose(x[0], x[1], rtol=0.01, equal_nan=True)
        }

    def _find(self, jaxpr: core.Jaxpr, metrics: Mapping[str, Any]) -> list[Any]:
        """Returns the sums in another trace of the loss, or [] if that has other equations."""
        if not metrics.keys() >= self._metrics.keys():
            return []
        makers = {id(v): each for each in jaxpr.eqns for v in each.outvars}
        theirs = {id(x): metrics[name] for name, x in self._metrics.items()}
        for ours in reversed(self._equations):
            made = makers.get(id(next(theirs[id(v)] for v in ours.outvars if id(v) in theirs)))
            if not made or (made.primitive.name, len(made.invars)) != (
                ours.primitive.name,
                len(ours.invars),
            ):
                return []
            theirs.update(zip(map(id, ours.invars), made.invars, strict=True))
        is_alike = all(theirs[id(x)].aval.shape == x.aval.shape for x in self._sums)
        return [theirs[id(x)] for x in self._sums] if is_alike else []
