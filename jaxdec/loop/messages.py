"""Describes what the steps of a run send, for tools that execute none of the user's code."""

import collections
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec import storage, topology
from jaxdec._typing import PyTree
from jaxdec.config import communication, factories, used_code
from jaxdec.config.defaults import default_config
from jaxdec.config.settings import Settings, resolve
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.run import Run
from jaxdec.topology import serialization
from jaxdec.workdir import workdir

# It has the "steps" of the user's optimizer, and the "graph" if that is registered.
FILE = "messages.json"


class Step(NamedTuple):
    """A kind of step, with the mean bytes that a node sends in it.

    Attributes:
      share: The fraction of all steps.
      early: The bytes that can leave when the step begins.
      late: The bytes that depend on the step's gradient.
      by_links: The fraction of all these that goes to neighbours, and not into an all-reduce.
      branches: Whether they are sent in a `lax.cond`, which waits for the whole gradient.
    """

    share: float
    early: float
    late: float
    by_links: float
    branches: bool


def describe(run: Run) -> dict[str, Any]:
    """Returns the content of `FILE`. It is empty if the config alone describes the messages."""
    program, settings, found = run.program, run.settings, dict[str, Any]()
    is_own = settings.algorithm.is_custom or settings.algorithm.is_method
    if is_own and settings.traits.is_synchronous and settings.sync is None:
        sent = run.traffic.bytes_by_step
        found["steps"] = _steps(program.algorithm, program.gossip, program.model.params, sent)
    names = used_code.registered_in_config(settings.config)
    if names & {settings.topology_name, settings.config.topology.outer}:
        found["graph"] = serialization.to_json(settings.topology)
    return found


def save(run: Run, folder: storage.Path) -> None:
    """Writes `FILE`, unless it would be empty."""
    if found := describe(run):
        workdir.write_json(folder / FILE, found)


def settings_of(config: ConfigDict, recorded: Mapping[str, Any]) -> Settings:
    """Returns the settings of a run, with built-in functions in place of the user's.

    An optimizer that has recorded no steps gets the messages of DSGD, or of the all-reduce.
    """
    names, config = used_code.registered_in_config(config), ConfigDict(config.to_dict())
    name, order = config.algorithm.name, config.algorithm.order
    if name in names or name in factories.CUSTOM_ALGORITHMS:
        waits = recorded.get(
            "waits_for_gradient", name != factories.DECENTRALIZED or order == "atc"
        )
        like: Any = {"name": "dsgd", "order": "atc" if waits else "awc"}
        if name in factories.ALL_REDUCING:
            like = {"name": "allreduce", "delayed": config.algorithm.delayed}
        config.algorithm = default_config().algorithm
        config.algorithm.update(like)
    if "graph" in recorded:
        config.topology = default_config().topology
        config.topology.update(name=factories.CUSTOM, graph=recorded["graph"])
    elif unknown := names & {config.topology.name, config.topology.outer} - topology.NAMES.keys():
        raise ConfigError(
            f"x='seconds' needs the graph {unknown.pop()!r}, which a run has not recorded; use "
            "x='bytes', or wait until the run has finished"
        )
    config.lift, config.algorithm.matrix_axes = "simulate", None  # That names the model's arrays.
    return resolve(config)


def steps_of(settings: Settings, recorded: Mapping[str, Any]) -> list[Step]:
    """Returns the recorded steps, or else traces them for a small model, whose bytes they count."""
    if "steps" in recorded:
        return [Step(*each) for each in recorded["steps"]]
    algorithm, gossip = Algorithm(settings), communication.make_gossip(settings)
    params = {"matrix": jax.ShapeDtypeStruct((64, 64), np.float32)}
    phases = settings.rounds if settings.algorithm.gossips else (0,)
    return _steps(algorithm, gossip, params, algorithm.bytes_by_step(gossip, params, phases))


def _steps(
    algorithm: Algorithm, gossip: Gossip, params: PyTree, sent: Sequence[tuple[int, float]]
) -> list[Step]:
    """Divides the bytes of each step, which `sent` lists with its phase, as the trace shows."""
    counts, arrays = collections.Counter[Step](), len(jax.tree.leaves(params))
    for (phase, size), count in collections.Counter(sent).items():
        traffic = algorithm.traits(gossip, params, phase).traffic
        late, by_links = traffic.shares(arrays)
        counts[Step(0, size * (1 - late), size * late, by_links, traffic.branches)] += count
    return [step._replace(share=count / len(sent)) for step, count in counts.items()]
