"""Adds the candidates of `jaxdec plan` that divide the same devices into other nodes."""

import dataclasses
from collections.abc import Iterator, Mapping

from ml_collections import ConfigDict

from jaxdec.config import variants
from jaxdec.data import partition
from jaxdec.distributed import engine_table
from jaxdec.planning.runtime.options import (
    ALL_REDUCE,
    MethodTraffic,
    Option,
    best_first,
    options,
    traffic_of,
)
from jaxdec.planning.runtime.profile import Profile

# A variant of a recipe that differs in one of these trains something else, or computes for longer.
_SAME = ("model", "data", "task", "batch_size", "steps", "local_steps", "engine")


def all_options(
    profile: Profile,
    config: ConfigDict,
    traffic: MethodTraffic,
    nodes: int,
    others: Mapping[str, ConfigDict],
) -> list[Option]:
    """Like `options`, with the best method for one node per host, and the `others` that fit.

    `others` holds the variants of the config's recipe, by the name that --config takes.
    """
    found = options(profile, config, traffic, nodes)
    if traffic.sync is not None:
        return found
    config = config if nodes == config.nodes else variants.with_node_count(config, nodes)
    baseline = _baseline(found)
    for each, own_baseline in [
        *_of_recipe(profile, config, others),
        *_per_host(profile, config, traffic),
    ]:
        speedup = tuple(x * baseline / own_baseline for x in each.speedup)
        found.append(dataclasses.replace(each, speedup=speedup, is_own=False))
    return best_first(found)


def _baseline(found: list[Option]) -> float:
    return next(each.seconds for each in found if each.name == ALL_REDUCE)


def _per_host(
    profile: Profile, config: ConfigDict, traffic: MethodTraffic
) -> Iterator[tuple[Option, float]]:
    """Yields the best method if each host is one node, and the seconds of its baseline."""
    count = traffic.network(profile).devices
    # With fewer nodes, another partition would make the data more alike.
    if not 1 < count < config.nodes or config.data.partition not in partition.IID:
        return
    merged = variants.with_merged_nodes(config, count)
    ranks = traffic.ranks * (count if engine_table.row(merged.engine).is_one_program else 1)
    traffic = traffic._replace(devices_per_node=traffic.devices_per_node * count, ranks=ranks)
    best, *_ = found = options(profile, merged, traffic, merged.nodes, origin=config)
    if best.name != ALL_REDUCE:
        yield dataclasses.replace(best, name=f"{best.name}, one node per host"), _baseline(found)


def _of_recipe(
    profile: Profile, config: ConfigDict, others: Mapping[str, ConfigDict]
) -> Iterator[tuple[Option, float]]:
    """Like `_per_host`, for the own method of each variant that has the same work and devices."""
    for name, other in others.items():
        per_node = other.mesh.data * other.mesh.model
        fits = other.nodes * per_node == config.nodes * config.mesh.data * config.mesh.model
        fits &= profile.devices % per_node == 0 and other.mesh.model == config.mesh.model
        if fits and other.nodes > 1 and all(other[x] == config[x] for x in _SAME):
            traffic = traffic_of(other, profile, tries_formats=False)
            found = options(profile, other, traffic, other.nodes)
            own = next(each for each in found if each.is_own)
            flags = (f"--config={name}",)
            yield (
                dataclasses.replace(own, name=f"{own.name}, as in {name}", flags=flags),
                _baseline(found),
            )
