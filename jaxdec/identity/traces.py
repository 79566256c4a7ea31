"""Traces a run's loss and optimizers to describe them. Nothing is compiled or run.

The descriptions depend neither on the seed and the weights, nor on passes and devices. Code is
traced on the graph `on`. Without one, a placeholder serves, which a resize does not change.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import numpy as np

from jaxdec import topology
from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.config.settings import Settings
from jaxdec.data import digests
from jaxdec.data.dataset import abstract_batch
from jaxdec.data.normalize import columns
from jaxdec.gossip import Gossip
from jaxdec.identity.descriptions import Description, ValueGraph
from jaxdec.models.adapters.base import pick_leaves, replace_leaves
from jaxdec.run.optimizer import phases
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.program import Program
from jaxdec.run.tasks.assignments import StateWithAssignments, no_changes
from jaxdec.run.tasks.objective import WEIGHT, Objective
from jaxdec.topology import Topology, functions
from jaxdec.workdir.state import NODE

LOSS = "loss or model"
Shapes = Mapping[str, list[int]]  # The shape of each column of a batch.
Memo = dict[Any, Any]

_NODES, _ROUNDS = (
    4,
    32,
)  # The size of the placeholder, and the most distinct rounds that are traced.


def own_graph(settings: Settings) -> Topology:
    """Returns a run's graph, without what its placement does to it."""
    graph = dataclasses.replace(settings.topology, outer=None, local=1)
    if settings.graphs is not None:  # Only a mesh has them in its topology.
        return functions.placeholder(graph.n, column_stochastic=graph.column_stochastic)
    if len(graph.distinct_phases) <= _ROUNDS:
        return graph
    means = graph.means.intersection(range(_ROUNDS))
    return dataclasses.replace(graph, rounds=graph.rounds[:_ROUNDS], means=means)


def describe_training(
    program: Program, shapes: Shapes | None, memo: Memo, on: Topology | None = None
) -> list[Description]:
    """Describes what a batch does to the model, and the metrics that it reports.

    The batch gets the given `shapes` if the loss accepts them, and each description has those that
    were used as its "inputs". `memo` keeps the results for runs with the same model and loss.
    """
    objective = _without_shared_trace(program)
    takes_value = not {"value", *keywords.FUNCTIONS}.isdisjoint(program.algorithm.extra_args)

    def results(params: PyTree, state: PyTree, *others: Any) -> Any:
        def loss(params: PyTree, overwritten: PyTree) -> Any:
            before = replace_leaves(state, overwritten)
            if objective.assigned:
                before = StateWithAssignments(before, no_changes(params, objective.assigned))
            value, metrics, after = objective(params, before, *others, train=True)
            return value, (metrics, after)

        differentiate = jax.value_and_grad(loss, (0, 1), has_aux=True)
        overwritten = pick_leaves(state, objective.overwritten)
        (value, (metrics, after)), grads = differentiate(params, overwritten)
        trained = jax.tree.leaves((grads, after, metrics.get(WEIGHT), [value] * takes_value))
        return [dict(enumerate(trained)), metrics]

    own = memo.setdefault(("training", takes_value), {})
    found = _describe_loss(results, program, program.batches[0], shapes, own, on)
    return [found[0], found[-1]]


def describe_evaluation(
    program: Program, test: Any, shapes: Shapes | None, memo: Memo, on: Topology | None
) -> Description:
    """Like `describe_training`, for the metrics of a test set, or with None of a training batch."""
    batch = program.batches[0]
    if test and isinstance(test, list):
        batch = test[0]
    elif test:
        rows = program.settings.eval_batch or jax.tree.leaves(batch)[0].shape[0]
        batch = abstract_batch(test.take(np.zeros(1, int)), rows)

    def metrics(*arguments: Any) -> Any:
        return [_without_shared_trace(program)(*arguments, train=False)[1]]

    return _describe_loss(metrics, program, batch, shapes, memo.setdefault("evaluation", {}), on)[0]


def _without_shared_trace(program: Program) -> Objective:
    """Returns the objective without its `jit`, so that it is described as it is on a mesh."""
    return dataclasses.replace(program.objective, traces=None)


def _describe_loss(
    f: Callable[..., Any],
    program: Program,
    batch: PyTree,
    shapes: Shapes | None,
    memo: Memo,
    on: Topology | None,
) -> list[Description]:
    """Describes each dict of results that `f(params, state, frozen, batch, key)` returns.

    The last dict holds metrics, and the entry "each" of its description has one for each.
    """
    model, own = program.model, columns(_abstract(batch))
    nodes = on.n if on and program.objective.spans_nodes else _NODES

    def at_step(params: PyTree, state: PyTree, frozen: PyTree, step: Any, *others: Any) -> Any:
        key, batch = others
        return f(params, state, program.objective.at_step(frozen, step), batch, key)

    def describe(shapes: Shapes) -> list[Description]:
        leaves = [jax.ShapeDtypeStruct(shapes[name], x.dtype) for name, x in own.items()]
        inputs = *_step_and_key(), jax.tree.unflatten(jax.tree.structure(batch), leaves)
        arrays, graph = _abstract((model.params, model.statistics, model.frozen)), ValueGraph()
        trace = jax.make_jaxpr(at_step, axis_env=[("node", nodes)], return_shape=True)
        jaxpr, results = trace(*arrays, *inputs)
        results = jax.tree.unflatten(jax.tree.structure(results), graph.add(jaxpr))
        found = [graph.describe([*x.values()], [*x]) | {"inputs": shapes} for x in results]
        weight = [x for name, x in results[-1].items() if name == WEIGHT]
        found[-1]["each"] = {name: graph.describe([x, *weight]) for name, x in results[-1].items()}
        return found

    usual = {name: list(x.shape) for name, x in own.items()}
    for tried in [shapes, usual] if shapes and shapes.keys() == own.keys() else [usual]:
        key = repr((nodes, tried, [x.dtype for x in own.values()]))
        try:
            return memo.get(key) or memo.setdefault(key, describe(tried))
        except Exception as error:  # Correct code may need the run's own batch size or mesh.
            failure = _failure(error)
    return [failure]


def describe_initializer(initialize: Callable[[], PyTree]) -> Description:
    """Describes the function that creates a model's weights."""
    graph = ValueGraph()
    return attempt(lambda: graph.describe(graph.add(jax.make_jaxpr(initialize)())))


def describe_optimizers(program: Program, on: Topology | None = None) -> dict[str, Description]:
    """Describes each of the user's optimizers, with its initial state and its whole schedule.

    Only a function of a `Gossip` can see the nodes.
    """
    params, settings, found = _abstract(program.model.params), program.settings, {}

    def describe(algorithm: Algorithm, on: Topology | None, *, is_outer: bool) -> Description:
        if on is None:
            return on_placeholder(algorithm, program)
        graph = on if is_outer or settings.sync is None else topology.isolated(1)
        links = [x.source for phase in graph.distinct_phases for x in graph.rounds[phase]]
        inputs = digests.digest(np.array(links, int))
        return _on_graph(algorithm, params, graph, on.n) | {"inputs": inputs}

    memo = program.optimizer_descriptions
    for name, algorithm in optimizers(program).items():
        is_outer = name != "optimizer"
        seen = on if (settings.outer if is_outer else settings.algorithm).is_method else None
        if (name, seen) not in memo:
            memo[name, seen] = describe(algorithm, seen, is_outer=is_outer)
        found[name] = memo[name, seen]
    return found


def optimizers(program: Program) -> dict[str, Algorithm]:
    """Returns the user's optimizers by name, without what the run's layout adds to them."""
    whole = program.algorithm
    # The config records the momentum on gossip, and a resize may turn it off.
    settings = dataclasses.replace(whole.settings, lift="mesh", graphs=None, gossip_momentum=None)
    found = {}
    if whole.own is not None or settings.algorithm.is_method:
        # Unless the loss reports a weight, that comes from the shares, which a resume may change.
        of_layout = {NODE, WEIGHT} - ({WEIGHT} & program.objective.metrics.keys())
        extra_args = tuple(x for x in whole.inner.extra_args if x not in of_layout)
        found["optimizer"] = Algorithm(
            settings, whole.own, whole.layout, extra_args, takes_step=whole.takes_step
        )
    if whole.sync is not None and (whole.own_outer is not None or settings.outer.is_method):
        own = whole.own_outer or settings.outer.make
        found["outer optimizer"] = Algorithm(
            settings, own, whole.layout, (keywords.STEP,), takes_step=whole.outer_takes_step
        )
    return found


def on_placeholder(
    algorithm: Algorithm, program: Program, wire_dtype: str | None = None
) -> Description:
    """Describes an optimizer on the first graph that it accepts."""
    own, params = algorithm.settings.topology, _abstract(program.model.params)
    for graph in _small_graphs():
        if "operations" in (found := _on_graph(algorithm, params, graph, graph.n, wire_dtype)):
            return found
    return _on_graph(algorithm, params, own, own.n, wire_dtype) | {"inputs": own.n}


def _small_graphs() -> Iterator[Topology]:
    """Yields fixed graphs, because the run's own changes when it is resized."""
    yield from (make(_NODES) for make in (topology.ring, topology.complete, topology.chain))
    yield topology.with_mean(topology.ring(_NODES), 2)


def _on_graph(
    algorithm: Algorithm, params: PyTree, on: Topology, nodes: int, wire_dtype: str | None = None
) -> Description:
    settings, axes = dataclasses.replace(algorithm.settings, topology=on), [("node", nodes)]

    def describe(*, is_static: bool) -> Description:
        tx, graph, updates = algorithm(Gossip(on, wire_dtype=wire_dtype)), ValueGraph(), {}
        init, state = jax.make_jaxpr(tx.init, axis_env=axes, return_shape=True)(params)

        def trace(first: int, phase: Any) -> None:
            def update(step: Any, key: Any, grads: PyTree, params: PyTree, state: Any) -> Any:
                extra = algorithm.example_args(grads, step) | {"key": key}
                return tx.update(grads, state, params, phase=phase if is_static else step, **extra)

            inputs = *_step_and_key(), params, params, state
            updates[first] = jax.make_jaxpr(update, axis_env=axes)(*inputs)

        cycle = None
        if not is_static:
            trace(0, None)
        elif (cycle := phases.find(trace, settings, settings.max_executables)) is None:
            return {"unknown": "its use of phase needs more than max_executables programs"}
        return graph.describe([i for x in (init, *updates.values()) for i in graph.add(x)], cycle)

    found = attempt(lambda: describe(is_static=False))
    # A method may branch on its phase in Python.
    return found if "operations" in found else attempt(lambda: describe(is_static=True))


def _step_and_key() -> tuple[jax.ShapeDtypeStruct, jax.ShapeDtypeStruct]:
    return jax.ShapeDtypeStruct((), np.int32), jax.eval_shape(jax.random.key, 0)


def _abstract(tree: PyTree) -> PyTree:
    dtype = functools.partial(jax.dtypes.canonicalize_dtype, allow_extended_dtype=True)
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, dtype(x.dtype)), tree)


def attempt(describe: Callable[[], Description]) -> Description:
    """Returns `describe()`, or if that fails a description that says so."""
    try:
        return describe()
    except Exception as error:  # Correct code may need the run's own graph.
        return _failure(error)


def _failure(error: Exception) -> Description:
    # The message is left out, because it may quote the data.
    return {"unknown": f"tracing it raised {type(error).__name__}"}
