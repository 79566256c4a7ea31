"""Says whether a config's graph is random, and what follows from `topology.redraw`."""

from ml_collections import ConfigDict

from jaxdec import errors
from jaxdec import topology as topologies
from jaxdec.errors import setting
from jaxdec.topology import Topology
from jaxdec.topology.redraw import derived_seed

REDRAWS = ("run", "step")
FUNCTION = "function"  # The `topology.name` of a function of the step, which a config cannot hold.


def has_failures(config: ConfigDict) -> bool:
    """Returns whether links fail at random."""
    return bool(config.topology.drop_probability)


def is_random(config: ConfigDict) -> bool:
    """Returns whether `topology.seed` has an effect."""
    fields = config.topology
    return has_failures(config) or topologies.takes(fields.name, "seed", fields.outer)


def redraw(config: ConfigDict) -> str | None:
    """Returns `topology.redraw`, or None if there is nothing to draw."""
    if topologies.takes(config.topology.name, "redraw"):  # A registered topology's own option.
        return None
    value = config.topology.redraw
    if value not in (None, *REDRAWS):
        raise errors.ConfigError(
            f"{setting('topology.redraw')}={value!r} must be 'run', 'step' or None"
        )
    is_function = config.topology.name == FUNCTION  # It has `redraw` only if it takes the seed.
    return value if value and config.nodes > 1 and (is_function or is_random(config)) else None


def seed(config: ConfigDict) -> int:
    """Returns the seed of a graph that is drawn anew for each run."""
    if (own := config.topology.seed or 0) < 0:
        raise errors.ConfigError(f"{setting('topology.seed')}={own} must be at least 0")
    return derived_seed(config.seed, own)


def warn_if_shared(config: ConfigDict, runs: str) -> None:
    """Warns if `runs`, which are `config` with several seeds, all get the same random graph."""
    fields = config.topology
    if is_random(config) and fields.redraw is None and fields.seed is None:
        errors.warn(
            f"all seeds of {runs} share one random graph, so their spread leaves it out; set "
            "topology.redraw='run' or 'step', or set topology.seed to keep that graph"
        )


def check_links(graph: Topology) -> None:
    """Refuses a graph some of whose links fail in every round of a repeating pattern."""
    if graph.dead_links:
        raise errors.ConfigError(
            f"{graph.dead_links} of the links of {graph.name} never work, because the failures "
            "repeat; set topology.drop_probability with topology.redraw='step', or raise the period"
        )
