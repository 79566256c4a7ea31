"""Values for a recipe's fields that follow other fields, also when a flag changes those."""

import types
from collections.abc import Callable, Sequence
from typing import Any

from ml_collections import ConfigDict, FieldReference

from jaxdec.config.automatic import RecipeLimit
from jaxdec.config.warmup import warmup as warmup


def boundaries(config: ConfigDict, epochs: Sequence[int], *, of: int) -> FieldReference:
    """Returns the steps at which the given `epochs` end, if the whole run counts as `of` epochs."""
    return _reference(_boundaries, tuple(epochs), config.get_ref("steps"), of)


def interval(config: ConfigDict, epochs: int, *, of: int) -> FieldReference:
    """Returns the steps in `epochs` out of `of` epochs, or more than the run has if that is 0."""
    return _reference(_interval, epochs, config.get_ref("steps"), of)


def schedule(config: ConfigDict, name: str) -> FieldReference:
    """Returns "steps" or "inverse_sqrt", or "constant" if the run is too short for that shape."""
    needed = config.schedule.get_ref("boundaries" if name == "steps" else "warmup_steps")
    return _reference(_schedule, name, needed, config.get_ref("steps"))


def per_host(config: ConfigDict, local: int) -> FieldReference:
    """Returns `local`, or half of the nodes if the alternating ring would have only one host."""
    others = config.get_ref("nodes"), config.topology.get_ref("name"), config.get_ref("elastic")
    return _reference(_per_host, local, *others)


def row_tokens(config: ConfigDict, tokens: int) -> FieldReference:
    """Returns `tokens`, or a node's whole batch if that would be between one and two such rows.

    An elastic run always gets `tokens`, because it must keep its rows when it is resized.
    """
    share = config.get_ref("batch_size") // config.get_ref("nodes")
    return _reference(_row_tokens, tokens, share, config.get_ref("elastic"))


def hub_limit(gb_per_hour: float) -> float:
    """Returns a limit on the hub's traffic, which lapses if a user fixes the local steps."""
    return RecipeLimit(gb_per_hour)


def _reference(f: Callable[..., Any], value: Any, *others: Any) -> FieldReference:
    """Returns a reference to `f(value, *others)`. The others may be references."""
    return FieldReference(value, op=types.SimpleNamespace(fn=f, args=others))


def _schedule(name: str, needed: Any, steps: int) -> str:
    return name if needed or steps >= 10 else "constant"


def _per_host(local: int, nodes: int, graph: str, is_elastic: bool) -> int:
    needs_two = graph == "alternating_exponential_ring" and not is_elastic
    return nodes // 2 if needs_two and 1 < nodes <= local else local


def _row_tokens(wanted: int, share: int, is_elastic: bool) -> int:
    return share if wanted < share < 2 * wanted and not is_elastic else wanted


def _boundaries(epochs: Sequence[int], steps: int, total: int) -> tuple[int, ...]:
    return tuple(sorted({steps * epoch // total for epoch in epochs} - {0}))


def _interval(epochs: int, steps: int, total: int) -> int:
    return steps * epochs // total or total
