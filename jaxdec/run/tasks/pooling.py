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
from jaxdec.xla.calls import determinism
from jaxdec.xla.tracing.inlining import inline
from jaxdec.xla.tracing.jaxpr_edit import as_function

SUMS = "__sums__"  # The entry of a batch's metrics that holds its sums, as a vector.
# The sums of all batches could overflow a narrow dtype, so these primitives get a wide one.
_WIDENED = ("add", "sub", "mul", "neg", "max", "min", "integer_pow", "square", "reduce_sum")


class Pooling:
    """The part of a traced loss that computes some of its metrics from sums.

    Args:
      jaxpr: The loss, without jitted calls.
      metrics: Its output for each of those metrics.
      equations: The equations between the sums and the metrics.
      sums: The operands at which they begin, and whether each adds up over batches. The others are
        means already.

    Attributes:
      names: The names of the metrics.
      size: The length of the vector of sums.
    """

    def __init__(
        self,
        jaxpr: core.Jaxpr,
        metrics: Mapping[str, Any],
        equations: Sequence[Any],
        sums: Sequence[tuple[Any, bool]],
    ):
        self._metrics, self._equations = metrics, equations
        self._sums, sizes = [x for x, _ in sums], [x.aval.size for x, _ in sums]
        self._adds_up = np.repeat([adds_up for _, adds_up in sums], sizes)
        self._ends = list(itertools.accumulate(sizes))
        self._functions = [
            as_function(jaxpr, [x.replace(invars=own)], own, x.outvars)
            for x in equations
            for own in [[core.Var(v.aval) for v in x.invars]]
        ]
        self._compiled = determinism.jit(jax.vmap(self._of_sums))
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
        with np.errstate(over="ignore"):
            flat = sums.reshape(-1, self.size).astype(jnp.result_type(float))
        found, is_missing = jax.device_get(self._compiled(flat)), np.isnan(sums).any(-1)
        return {
            name: np.where(is_missing, averaged[name], x.reshape(is_missing.shape).astype(float))
            for name, x in found.items()
        }

    def growing(self) -> set[str]:
        """Returns the metrics that grow with the number of examples, such as a count."""
        rng = np.random.default_rng(0)
        means, nothing = rng.uniform(0.4, 0.6, self.size), dict.fromkeys(self.names, np.nan)
        with jax.ensure_compile_time_eval():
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

    def _of_sums(self, vector: jax.Array) -> dict[str, jax.Array]:
        parts = zip(self._sums, jnp.split(vector, self._ends[:-1]), strict=True)
        values = {id(v): x.reshape(v.aval.shape) for v, x in parts}  # A literal has no hash.

        def read(atom: Any, dtype: Any) -> jax.Array:
            x = jnp.asarray(values.get(id(atom), getattr(atom, "val", None)))
            is_rounded = x.dtype == vector.dtype and not jnp.issubdtype(dtype, jnp.inexact)
            return (jnp.round(x) if is_rounded else x).astype(dtype)

        for each, function in zip(self._equations, self._functions, strict=True):
            name, is_float = (
                each.primitive.name,
                jnp.issubdtype(each.outvars[0].aval.dtype, jnp.floating),
            )
            if name == "convert_element_type" and is_float:
                results = [read(each.invars[0], vector.dtype)]
            elif name in _WIDENED or (name == "div" and is_float):
                operands = [read(v, vector.dtype) for v in each.invars]
                results = [each.primitive.bind(*operands, **each.params)]
            else:
                results = function(*(read(v, v.aval.dtype) for v in each.invars))
            values.update(zip(map(id, each.outvars), results, strict=True))
        return {name: read(x, vector.dtype) for name, x in self._metrics.items()}
