"""Warns of settings that have no effect with the engine or the method of a run."""

from collections.abc import Iterator

from jaxdec import errors, topology
from jaxdec.config import factories, random_graphs
from jaxdec.config.defaults import default_config
from jaxdec.config.settings import Settings

_ON_CLOCK = "pass clock={...} to fit or compare, or use jaxdec simulate"


def warn(settings: Settings) -> None:
    """Warns of the fields that differ from their defaults, and that the run does not read."""
    config, default = settings.config, default_config()
    reader = f"engine={settings.engine!r}"
    if config.clock.enabled:
        reader = f"clock.method={config.clock.method!r}"
    by_engine = ((reader, *group) for group in _unread(settings))
    for who, names, remedy in (*by_engine, *_unread_by_method(settings)):
        if given := [f"{x}={config[x]!r}" for x in names if config[x] != default[x]]:
            errors.warn(f"{who} ignores {', '.join(given)}; {remedy}")
    if settings.algorithm.gossips and not settings.traits.has_workers:
        random_graphs.warn_of_dead_links(settings.topology)


def _unread(settings: Settings) -> Iterator[tuple[list[str], str]]:
    """Yields groups of fields that the run does not read, each with a remedy."""
    clock, engine = settings.config.clock, settings.traits
    if not clock.enabled:
        yield [f"clock.{name}" for name in default_config().clock], _ON_CLOCK
    if not (clock.enabled or engine.has_workers):
        yield ["asynchronous.slow_factor"], f"to simulate a straggler, {_ON_CLOCK}"
    if engine.has_workers:
        yield ["topology.lazy"], "remove it, because two workers always take their plain mean"
        yield ["topology.drop_probability"], "its links never fail, so use synchronous gossip"
    else:
        has_own_pace = clock.enabled and clock.method in ("parameter_server", "wait_free")
        schedule = [] if has_own_pace else ["asynchronous.schedule"]
        yield ["asynchronous.mode", *schedule], "remove it, or use engine='async'"
    if not engine.is_one_program:
        lift = ["lift"] if settings.config.lift == "mesh" else []
        yield [*lift, "vmapped"], "remove it, or use engine='spmd'"
    if not (clock.enabled or engine.is_one_program):
        remedy = "outer.checkpoint_minutes" if engine.uses_hub else "checkpoint_every"
        yield ["checkpoint_minutes"], f"use {remedy}"


def _unread_by_method(settings: Settings) -> Iterator[tuple[str, list[str], str]]:
    """Like `_unread`, but each group begins with the algorithm or graph that does not read it."""
    config = settings.config
    method = settings.algorithm if settings.sync is None else settings.outer
    if method.name in factories.ALL_REDUCING:
        names = ["topology.lazy", "topology.drop_probability", "topology.redraw"]
        yield "an all-reduce", names, "it uses no graph"
    elif settings.topology_name in (factories.CUSTOM, factories.FUNCTION):
        unread = set(default_config().topology) - {"name", "graph", "lazy", "mean_every"}
        if random_graphs.has_failures(config):
            unread -= {"drop_probability", "redraw", "seed", "period"}
        names = [f"topology.{name}" for name in sorted(unread)]
        yield "your own graph", names, "remove it, or for failing links set drop_probability"
    elif config.topology.drop_probability is None and not random_graphs.is_random(config):
        names = [] if topology.takes(settings.topology_name, "redraw") else ["topology.redraw"]
        yield settings.topology_name, names, "it is not random, so remove it"
    if random_graphs.redraw(config) == "step":
        yield "topology.redraw='step'", ["topology.period"], "its graphs never repeat"
    if method.name == "relay_sgd":
        yield "relay_sgd", ["topology.lazy"], "remove it, because the tree's weights are not used"
    if settings.algorithm.name == factories.OWN:
        yield "your own algorithm", ["algorithm.order"], "pass it to algorithms.decentralize there"
    elif settings.sync is not None:
        yield "a run with local steps", ["algorithm.order"], "remove it, since they do not gossip"
