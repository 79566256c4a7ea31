"""Predicts the step time of a cell from a profile that was calibrated under other conditions."""

import dataclasses
import functools
import itertools
import pathlib

import numpy as np

from experiments.runtime_model.cells import Cell
from jaxdec import topology as topologies
from jaxdec.config import factories
from jaxdec.planning.runtime.profile import ENGINES, ModelProfile, Profile, load
from jaxdec.runtime_model.model import step_seconds
from jaxdec.topology import Topology

HERE = pathlib.Path(__file__).parent
INPUTS, CLASSES = 64, 10  # The sizes of the digits dataset.


@functools.cache
def _calibrated(hosts: int) -> Profile:
    return load(HERE / f"hosts_{hosts}.json")


def profile_of(cell: Cell) -> Profile:
    """Adapts the profile of 4 or 8 hosts to a cell's model and links.

    The optimizer update time is scaled in proportion to the model size.
    """
    found = _calibrated(4 if cell.hosts <= 4 else 8)
    widths = [INPUTS, *[cell.width] * cell.layers, CLASSES]
    size = 4 * sum((n + 1) * m for n, m in itertools.pairwise(widths))
    link = dataclasses.replace(found.between, bandwidth=cell.rate * 1e6 / 8)
    inside = None
    if cell.inside is not None:
        inside = dataclasses.replace(found.between, bandwidth=cell.inside * 1e6 / 8)
    return dataclasses.replace(
        found,
        model=ModelProfile("mlp", size, cell.layers),
        compute=cell.compute,
        between=link,
        update=found.update * size / found.model.bytes,
        inside=inside,
        devices=1 if inside is None else 2,
        nics=1 if inside is None else 2,
    )


def predict(cell: Cell, engine: str | None = None) -> float:
    """Returns the predicted seconds per step, optionally for another engine."""
    profile, config = profile_of(cell), cell.config()
    gossip, _, summing = ENGINES[engine or profile.engine]
    topology: Topology
    if config.algorithm.name == "allreduce":
        topology, overlap = topologies.complete(cell.hosts), summing
    else:
        topology, overlap = factories.make_topology(config), gossip if cell.overlaps else "none"
    found = step_seconds(profile.work, profile.network, topology, overlap, steps=60, draws=24)
    return float(np.median(found))
