"""Gathers the models of a finished run whose nodes are MPI processes."""

import jax
import numpy as np

from jaxdec import limits, storage
from jaxdec._arrays import tree_bytes
from jaxdec.distributed.world import World
from jaxdec.engines.mpi.checkpoints import find_latest
from jaxdec.engines.mpi.evaluation import with_maxima
from jaxdec.errors import CheckpointError, warn
from jaxdec.loop.results.collect import Model
from jaxdec.run.evaluator import Evaluator
from jaxdec.run.program import Program
from jaxdec.workdir import array_names
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored import StoredState


def warn_if_too_large(program: Program, world: World) -> None:
    """Warns once per host if the result of a run without a workdir takes over half its memory."""
    host = world.hosts[world.rank][0]
    local = [rank for rank, (name, _) in enumerate(world.hosts) if name == host]
    # Each process holds all models twice while it stacks them.
    size = tree_bytes((program.model.params, program.model.statistics))
    needed = 2 * world.size * len(local) * size
    memory = limits.host_memory()
    if world.rank == local[0] and needed > memory / 2:
        warn(
            f"with workdir=None, each process gathers all {world.size} models after training, "
            f"which takes {needed / 1e9:.3g} GB of the {memory / 1e9:.3g} GB of memory on {host}; "
            "pass a workdir, or the result may be lost"
        )


def from_memory(evaluator: Evaluator, world: World, state: TrainState) -> tuple[Model, Model]:
    """Returns the stacked models of all nodes, and their mean. All processes must call this."""
    leaves, structure = jax.tree.flatten(state.evaluated)
    gathered = dict(world.all_gather((world.rank, leaves)))
    rows = [gathered.get(i, gathered[world.members[0]]) for i in range(world.size)]
    stacked = jax.tree.unflatten(structure, jax.tree.map(lambda *xs: np.concatenate(xs), *rows))
    return stacked, jax.device_get(evaluator.create().mean_model(*state.evaluated))


def from_workdir(
    evaluator: Evaluator, world: World, folder: storage.Path
) -> tuple[StoredState | None, tuple[dict[int, Model], Model]]:
    """Returns the checkpoint if this process sees all of it, and its own and the mean model."""
    program = evaluator.program
    saved = find_latest(world, folder, elastic=program.settings.elastic)
    if saved is None:
        raise CheckpointError(
            f"the checkpoints of {folder} were deleted, so the trained model cannot be loaded; "
            "train again in another workdir"
        )
    pure = program.model
    like = program.placement.abstract({"params": pure.params, "statistics": pure.statistics})

    def model(arrays: dict[str, np.ndarray]) -> Model:
        tree = array_names.map_named(lambda name, x: np.asarray(arrays[name], x.dtype), like)
        return tree["params"], tree["statistics"]

    # A finished elastic run may be opened by a job of another size.
    sources = [rank % saved.nodes for rank in range(world.size)]
    held = {sources[world.rank]: model(saved.read(like, sources))}
    params, statistics = with_maxima(world, model(saved.read(like, None)), *held.values())
    if program.recalibrate_batches:
        placed = program.placement.replicate(params, program.state_specs.params)
        statistics = evaluator.create().recalibrate(placed, statistics)
    sees_all = all(world.rank in readers for _, readers in saved.locations)
    whole = StoredState(folder, saved.step) if sees_all else None
    return whole, (held, jax.device_get((params, statistics)))
