"""Names the optimizations that jaxdec applies to users' code, and decides when they step aside.

docs/passes.md describes each of them.
"""

from collections.abc import Collection

import jax
from jax.extend import core

from jaxdec import errors
from jaxdec.xla.tracing.jaxprs import first_unknown

NAMES = (
    "cpu_rewrites",
    "data_on_device",
    "fused_loss",
    "hierarchical_gossip",
    "kernel_gradients",
    "late_gather",
    "node_by_node",
    "overlap",
    "packed_state",
    "second_stream",
    "sequential_products",
    "shared_executables",
    "step_loop",
)


def parse(listed: str | Collection[str] | None) -> frozenset[str]:
    """Returns the passes in a list or in comma-separated text. "all" stands for all of them.

    Raises:
      ValueError: A name is unknown.

    Examples:
      >>> sorted(parse("overlap, late_gather"))
      ['late_gather', 'overlap']
    """
    parts = listed.split(",") if isinstance(listed, str) else listed or ()
    names = frozenset(filter(None, map(str.strip, parts)))
    for name in sorted(names - {"all", *NAMES}):
        choices = errors.suggestion(name, ("all", *NAMES))
        raise ValueError(f"disable_passes={listed!r}: the pass {name!r} is unknown; {choices}")
    return frozenset(NAMES) if "all" in names else names


def understands(name: str, jaxpr: core.Jaxpr) -> bool:
    """Returns whether the pass `name` may rewrite `jaxpr`, and warns if it may not."""
    unknown = first_unknown(jaxpr.eqns)
    if unknown is not None:
        errors.warn(
            f"the optimization {name!r} is skipped, because it does not know the primitive "
            f"{unknown.primitive.name} (jax {jax.__version__}); steps may need more time or "
            f"memory, and disable_passes={name!r} silences this note",
            RuntimeWarning,
        )
    return unknown is None
