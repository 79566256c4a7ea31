"""Collects the `Result` of a run that has just finished."""

import dataclasses
import functools
import json
import operator
import re
from collections.abc import Callable
from typing import Any, NoReturn

import jax

from jaxdec import nodes, storage
from jaxdec._typing import PyTree
from jaxdec.distributed.placement import Placement, to_host
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.loop.results import model_files, optimizer_states
from jaxdec.loop.results.result import Result
from jaxdec.models.adapters.base import is_key
from jaxdec.models.pure import Pure
from jaxdec.run import device_memory
from jaxdec.run.evaluator import Evaluator
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.workdir import array_names, recalibrated, transfer
from jaxdec.workdir.first_host import Relayed
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored import StoredState
from jaxdec.workdir.stored_arrays import mean_of

Model = tuple[PyTree, PyTree]  # Parameters and batch statistics.


@dataclasses.dataclass(frozen=True)
class NodeModels:
    """Maps a node index `i` to that node's parameters and batch statistics.

    A call returns `held[i]` if the node's model is in memory, and `read(i)` otherwise.
    """

    held: dict[int, Model]
    read: Callable[[int], Model]

    def __call__(self, i: int) -> Model:
        return self.held[i] if i in self.held else self.read(i)


def collect_result(
    run: Run,
    folder: storage.Path | None,
    saved: TrainState | StoredState | Relayed | None,
    records: list[dict[str, Any]],
    summary: dict[str, Any],
    gathered: tuple[Any, Model] | None = None,
) -> Result:
    """Returns a finished run's `Result` in host memory. All processes must call this.

    With a workdir, only the mean model and the models of this process's nodes are loaded.
    Without a workdir, the result holds the models of all nodes.

    Args:
      run: The run.
      folder: Its workdir.
      saved: Its last state or checkpoint, or None if this process sees only a part of that.
      records: The logged metrics.
      summary: The final metrics.
      gathered: The nodes' models and their mean, if they are in host memory already. The
        former are stacked, or with a workdir, a dict of those that this process holds.
    """
    states = None
    if isinstance(saved, TrainState):
        stacked = saved.evaluated
        nodes, mean = gathered or on_host(
            (stacked, run.evaluator.create().mean_model(*stacked, run.program.node_weights(saved)))
        )
        states = optimizer_states.from_memory(run.program, saved)
    else:
        assert folder is not None
        is_relayed = isinstance(saved, Relayed)
        local = saved.local if isinstance(saved, Relayed) and run.processes.is_first else saved
        read: Any = functools.partial(_on_another_disk, folder, is_relayed)
        arrays = None
        if isinstance(local, StoredState):
            if gathered is None:
                local.verify(models_only=True)
                arrays = stored_models(folder, local, run.program.model)
                read = functools.partial(local.node, arrays)
            else:  # The checkpoint is opened only if somebody asks for more.
                local.pin()
                read = functools.partial(_stored_node, folder, local, run.program.model)
            states = optimizer_states.from_checkpoint(local, run.program)
        if gathered is None:
            assert saved is not None
            mean = on_host(_mean_model(run.evaluator, saved, arrays))
            gathered = _own_models(run.program, saved, read), mean
        nodes, mean = NodeModels(gathered[0], read), gathered[1]
        if run.program.recalibrate_batches:
            step = run.settings.steps if saved is None else saved.step
            mean = mean[0], recalibrated.read(folder, step, mean[1])
    pure, shards = run.program.model, run.program.model_shards
    if shards > 1:
        pure = pure._replace(frozen=on_host(pure.frozen))
    tokens, count = model_files.token_folder(run.config), run.settings.nodes
    about = model_files.describe(run.config, run.data.dataset)
    return Result(
        pure, nodes, mean, records, summary, shards, states, tokens, run.data.labels, count, about
    )


def _stored_node(folder: storage.Path, saved: StoredState, pure: Pure, node: int) -> Model:
    return saved.node(stored_models(folder, saved, pure), node)


def _on_another_disk(folder: storage.Path, is_relayed: bool, node: int) -> NoReturn:
    remedy = (
        "ask for it on the first process"
        if is_relayed
        else "copy the nodes/ folders under that path from all hosts into one workdir, and call "
        "jaxdec.load"
    )
    raise CheckpointError(
        f"node {node} was trained by another process, and the hosts do not share {folder}; {remedy}"
    )


def _own_models(
    program: Program, saved: StoredState | Relayed, read: Callable[[int], Model]
) -> dict[int, Model]:
    """Returns the models of this process's nodes. If they are relayed, process 0 reads them."""
    count = saved.nodes
    own = [i for i in program.placement.own if i < count]
    if isinstance(saved, StoredState):
        return {i: read(i) for i in own}
    wanted, like = program.processes.gather(json.dumps(own)), program.abstract_state()
    named = transfer.hand_out(
        lambda to: {str(i): array_names.named_leaves(read(i)) for i in json.loads(wanted[to])}
    )
    model = like.params, like.statistics
    return {int(i): array_names.map_named(arrays.get, model) for i, arrays in named.items()}


def _mean_model(evaluator: Evaluator, saved: StoredState | Relayed, arrays: PyTree) -> Model:
    """Returns the mean model of the checkpoint `saved`.

    If the checkpoint and `evaluator` have the same node count, the devices compute the mean, and
    each process reads only its own shards. Otherwise, a host computes the mean. `arrays` is a
    pytree of handles that read the saved arrays on demand.
    """
    program = evaluator.program
    like = program.abstract_state()
    models = {"params": like.params, "statistics": like.statistics}
    # Another job may open a finished elastic run.
    sources = range(saved.nodes) if saved.nodes == program.settings.nodes else None
    if isinstance(saved, Relayed):
        stacked = saved.restore(models, sources)
        weights = transfer.hand_out(lambda _: saved.local.weights) if sources else None
    elif sources:
        with device_memory.room_for(like.params):
            stacked, weights = saved.restore(models, sources), saved.weights
    else:
        params, statistics = jax.tree.map(mean_of, arrays)
        params = program.placement.replicate(params, program.gossip.specs or jax.P())
        return params, evaluator.create().recalibrate(params, statistics)
    return evaluator.create().mean_model(**stacked, weights=weights)


def by_node(stacked: Model, count: int) -> dict[int, Model]:
    """Returns the model of each node, as views of the `stacked` arrays."""
    return {i: jax.tree.map(operator.itemgetter((i, ...)), stacked) for i in range(count)}


def on_host(tree: PyTree) -> PyTree:
    """Copies the arrays of a pytree to host memory."""

    def leaf(x: Any) -> Any:
        if is_key(x):
            return jax.random.wrap_key_data(
                jax.device_put(to_host(jax.random.key_data(x))), dtype=x.dtype
            )
        return to_host(x)

    return jax.tree.map(leaf, tree)


def stored_models(folder: storage.Path, saved: StoredState, pure: Pure) -> tuple[PyTree, PyTree]:
    """Returns lazy handles to the parameters and batch statistics in the checkpoint `saved`.

    The handles have the same pytree structure as `(pure.params, pure.statistics)`.

    Raises:
      ConfigError: The checkpoint holds a different model.
    """
    like = Placement(saved.nodes).abstract({"params": pure.params, "statistics": pure.statistics})
    wanted, arrays = array_names.named_leaves(like), saved.arrays(like)
    # A model that was called before holds tuples of sown values, which are not saved.
    for name, x in array_names.named_leaves({"statistics": pure.statistics}).items():
        if name not in arrays and re.search(r"\.value\.\d+", name):
            arrays[name] = nodes.stack(x, saved.nodes)
    if difference := array_names.difference(arrays, wanted):
        raise ConfigError(
            f"workdir={folder} holds a different model: {difference}; pass a model with the "
            "structure of the trained one"
        )
    stacked = array_names.map_named(lambda name, _: arrays[name], like)
    return stacked["params"], stacked["statistics"]
