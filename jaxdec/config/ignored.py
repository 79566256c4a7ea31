"""Finds the settings that have no effect with the engine or the method of a run."""

from collections.abc import Iterator, Sequence

from ml_collections import ConfigDict

from jaxdec import errors
from jaxdec.algorithms import table
from jaxdec.config import factories, random_graphs
from jaxdec.config.defaults import shared_defaults
from jaxdec.distributed import engine_table

_ON_CLOCK = "pass clock={...} to fit or compare, or use jaxdec simulate"
_Unread = Iterator[tuple[str, list[str], str]]  # What ignores some fields, their names, a remedy.


def check(config: ConfigDict, others: Sequence[ConfigDict] = ()) -> None:
    """Refuses a new run that would not do what its config says.

    `others` are the runs of the same study. A value that one of them reads may be shared by all.
    """
    for name, problem in _problems(config, _of_results(config)).items():
        if not any(other[name] == config[name] and _reads(other, name) for other in others):
            raise errors.ConfigError(problem)
    links_fail = random_graphs.has_failures(config) and _reads(config, "topology.drop_probability")
    if links_fail and not (config.allow_unstable or random_graphs.redraw(config) == "step"):
        random_graphs.check_links(factories.make_topology(config))


def warn(config: ConfigDict) -> None:
    """Warns of all fields that differ from their defaults, and that the run does not read."""
    for problem in _problems(config, _unread(config)).values():
        errors.warn(problem)


def _reads(config: ConfigDict, name: str) -> bool:
    return not any(name in names for _, names, _ in _unread(config))


def _problems(config: ConfigDict, unread: _Unread) -> dict[str, str]:
    default = shared_defaults()
    return {
        name: f"{who} ignores {name}={config[name]!r}; {remedy}"
        for who, names, remedy in unread
        for name in names
        if config[name] != default[name]
    }


def _unread(config: ConfigDict) -> _Unread:
    yield from _of_results(config)
    yield from _harmless(config)


def _harmless(config: ConfigDict) -> _Unread:
    """Yields the fields that concern only speed, or that a baseline inherits and has no use for."""
    clock, engine, who = config.clock, engine_table.row(config.engine), _engine(config)
    if not clock.enabled:
        yield who, [f"clock.{name}" for name in shared_defaults().clock], _ON_CLOCK
    if not (clock.enabled or engine.has_workers):
        yield who, ["asynchronous.slow_factor"], f"to simulate a straggler, {_ON_CLOCK}"
    if not engine.has_workers:
        has_own_pace = clock.enabled and clock.method in ("parameter_server", "wait_free")
        schedule = [] if has_own_pace else ["asynchronous.schedule"]
        yield who, ["asynchronous.mode", *schedule], "remove it, or use engine='async'"
    if not engine.is_one_program:
        lift = ["lift"] if config.lift == "mesh" else []
        yield who, [*lift, "vmapped"], "remove it, or use engine='spmd'"
    if _method(config) in factories.ALL_REDUCING:
        yield "an all-reduce", ["topology.lazy", "topology.drop_probability"], "it uses no graph"


def _of_results(config: ConfigDict) -> _Unread:
    """Yields the fields without which the run gives another result than was asked for."""
    engine, who, method = engine_table.row(config.engine), _engine(config), _method(config)
    if engine.has_workers:
        yield who, ["topology.lazy"], "remove it, because two workers always take their plain mean"
        yield who, ["topology.drop_probability"], "its links never fail, so use synchronous gossip"
    if engine.uses_hub:
        yield who, ["checkpoint_minutes"], "use outer.checkpoint_minutes"
    if method not in factories.ALL_REDUCING:
        yield from _of_graph(config)
    if method == "relay_sgd":
        yield method, ["topology.lazy"], "remove it, because the tree's weights are not used"
    if config.algorithm.name == factories.OWN:
        yield "your own algorithm", ["algorithm.order"], "pass it to algorithms.decentralize there"
    elif config.local_steps is not None and not _has_usual_order(config):
        yield "a run with local steps", ["algorithm.order"], "remove it, since they do not gossip"


def _has_usual_order(config: ConfigDict) -> bool:
    name = config.algorithm.name
    return name in table.BUILTIN and config.algorithm.order == table.default_of(name, "order")


def _of_graph(config: ConfigDict) -> _Unread:
    if config.topology.name in (factories.CUSTOM, factories.FUNCTION):
        unread = set(shared_defaults().topology) - {"name", "graph", "lazy", "mean_every"}
        if config.topology.name == factories.FUNCTION:
            unread.remove("redraw")
        if random_graphs.has_failures(config):
            unread -= {"drop_probability", "redraw", "seed", "period"}
        names = [f"topology.{name}" for name in sorted(unread)]
        yield "your own graph", names, "remove it, or for failing links set drop_probability"
    if random_graphs.redraw(config) == "step":
        yield "topology.redraw='step'", ["topology.period"], "remove it, since no graph repeats"


def _method(config: ConfigDict) -> str:
    return config.algorithm.name if config.local_steps is None else config.outer.name


def _engine(config: ConfigDict) -> str:
    if config.clock.enabled:
        return f"clock.method={factories.clock_method(config)!r}"
    return f"engine={config.engine!r}"
