"""Finds the test metrics that versions up to 0.13 may have got wrong, by averaging over batches."""

from typing import Any

import numpy as np
from jax.extend import core

from jaxdec.run.evaluation.all_rows import Trace
from jaxdec.run.tasks.objective import WEIGHT

_PRIMES = np.array([251, 257, 263])  # 0.13 took their multiples for the batch size.
_CASTS = ("convert_element_type", "copy", "stop_gradient")
_LINEAR = (*_CASTS, "add", "sub", "neg", "reduce_sum", "reshape", "squeeze", "slice")


def other_than_means(trace: Trace | None) -> list[str]:
    """Returns the metrics of a loss that are not plain means over its rows, or by its weight."""
    if trace is None:
        return []
    flow = trace.flow

    def source(atom: Any) -> Any:
        """Returns a divisor without casts, and without the guard against 0."""
        made = None if isinstance(atom, core.Literal) else flow.makers.get(atom)
        is_guard = made and made.primitive.name in ("max", "add") and flow.is_fixed(made.invars[1])
        return (
            source(made.invars[0]) if made and (is_guard or made.primitive.name in _CASTS) else atom
        )

    weight = source(trace.outputs[WEIGHT]) if WEIGHT in trace.outputs else None

    def is_linear(atom: Any, *, needs_division: bool) -> bool:
        if flow.is_fixed(atom):
            return not _looks_like_a_count(atom)
        if atom in flow.merges:
            return flow.merges[atom] == "sum" and not needs_division
        made = flow.makers.get(atom)
        if made is None or atom in flow.cuts:
            return False
        name, operands = made.primitive.name, made.invars
        if name == "div" and needs_division:
            is_mean = flow.is_fixed(operands[1]) and (weight is None or flow.is_fixed(weight))
            is_mean |= weight is not None and flow.are_alike(source(operands[1]), weight)
            if is_mean and is_linear(operands[0], needs_division=False):
                return True
        is_scaled = name in ("mul", "div") and flow.is_fixed(operands[1])
        is_scaled |= name == "mul" and flow.is_fixed(operands[0])
        return (is_scaled or name in _LINEAR) and all(
            is_linear(v, needs_division=needs_division) for v in operands
        )

    metrics = {name: x for name, x in trace.outputs.items() if name != WEIGHT}
    return [name for name, x in metrics.items() if not is_linear(x, needs_division=True)]


def _looks_like_a_count(atom: Any) -> bool:
    if not isinstance(atom, core.Literal) or np.ndim(atom.val) or not (size := abs(atom.val)):
        return False
    multiples = max(float(size), 1 / float(size)) / _PRIMES
    return bool(np.isclose(multiples, np.round(multiples), rtol=1e-6, atol=0).any())
