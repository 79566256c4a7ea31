"""What a config and its task stand for: all that a run is built of."""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

from jaxdec import algorithms, data, nodes
from jaxdec.data import sources
from jaxdec.data.normalize import Normalizer
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.models import sharding
from jaxdec.models.precision import with_master_weights
from jaxdec.models.pure import Pure
from jaxdec.topology import Topology
from jaxdec.training.algorithm import Algorithm, algorithm_for
from jaxdec.training.configuration import factories, serialization, validate
from jaxdec.training.evaluate import Evaluation
from jaxdec.training.placement import REPLICATED, Placement
from jaxdec.training.reporting.console import screen
from jaxdec.training.state import AXES, TrainState
from jaxdec.training.step import Overlapped, make_node_step
from jaxdec.training.tasks.builtin import make_task
from jaxdec.training.tasks.objective import MeshObjective, Objective, objective
from jaxdec.training.tasks.task import Task, load
from jaxdec.training.tasks.used_columns import columns_read
from jaxdec.xla import compiler, overlap
from jaxdec.xla.dispatch import Lifted
from jaxdec.xla.per_node import Simulated

# Labels that Adam's second moment remembers: with fewer it costs accuracy.
FEW = 2000


@dataclasses.dataclass(frozen=True)
class Run:
    """What a config and its task stand for, built; nothing is written or compiled yet."""

    config: ConfigDict
    task: Task
    objective: Objective
    dataset: data.Dataset | sources.UserData
    parts: Sequence[np.ndarray]  # [nodes] indices of training examples
    topology: Topology
    gossip: Gossip
    algorithm: Algorithm
    phases: tuple[int, ...]  # the static phase of each step of a period
    placement: Placement

    @property
    def model(self) -> Pure:
        """The model of one node, taken apart."""
        return self.objective.pure

    @property
    def model_name(self) -> str:
        """Of the model that a config names, or its class."""
        return _name(self.config, self.task)

    @functools.cached_property
    def tx(self) -> optax.GradientTransformationExtraArgs:
        """The algorithm, with this run's gossip."""
        return self.algorithm(self.gossip)

    def initial_state(self) -> TrainState:
        """The same model on every node, placed."""
        params = self.placement.spread(self.model.params, self._specs.params)
        statistics = self.placement.spread(self.model.statistics)
        opt_state = self._lifted_init(params)
        step = self.placement.replicate(np.zeros([], np.int32))
        return TrainState(step, params, statistics, opt_state)

    def train_step(self) -> "TrainStep":
        """The lifted step: (state, batch, phase=) → (state, metrics)."""
        platform, by_host = self.placement.platform, self.gossip.local_axis is not None
        shares: Any = compiler.INTERLEAVE_ARGS.get(platform, {}) if by_host else {}
        interleave: Any = functools.partial(overlap.interleave_collectives, **shares)
        objective = MeshObjective(**vars(self.objective), gathers=self._is_fsdp)
        overlapped, unrolled_ends = None, False
        if factories.overlaps_gradient(self.config, self.topology, platform):
            replaces_params = self.config.algorithm.name in algorithms.ON_MIXED
            overlapped = Overlapped(self.gossip, self.algorithm, replaces_params, interleave)
        elif self.placement.mesh is not None:
            # A loop is one thing to the compiler: no transfer starts or ends inside it.
            is_chained = self.config.algorithm.name != "allreduce" and by_host
            unrolled_ends = is_chained or factories.waits_for_gradient(self.config)
        step = make_node_step(
            objective,
            self.tx,
            accumulate=self.config.accumulate,
            seed=self.config.seed,
            axes=self.gossip.axes,
            unrolled_ends=unrolled_ends,
            overlapped=overlapped,
            extra_args=self.algorithm.extra_args,
        )
        if by_host or self.gossip.parts > 1:
            step = interleave(step)
        # The next step finds the state where this one did.
        state = dataclasses.replace(
            self.placement.shardings(self._specs), step=self.placement.replicated
        )
        lifted = self.placement.lift(
            step, in_axes=(AXES, 0, None), out_axes=(AXES, 0), out_shardings=(state, None)
        )
        return TrainStep(lifted, self.model.frozen, self.placement)

    def abstract_state(self) -> TrainState:
        """The shapes, dtypes and placement of `initial_state`; nothing is allocated."""
        params = self.placement.abstract(self.model.params, self._specs.params)
        statistics = self.placement.abstract(self.model.statistics)
        shapes = self._lifted_init.eval_shape(params)
        opt_state = self.placement.abstract_stacked(shapes, self._specs.opt_state)
        step: Any = jax.ShapeDtypeStruct((), np.int32, sharding=self.placement.replicated)
        return TrainState(step, params, statistics, opt_state)

    @property
    def hint(self) -> str | None:
        """What to say of a β₂ that forgets too fast for the labels that a node sees in a step."""
        b2, nodes = self.config.algorithm.b2, self.config.nodes
        if self.config.algorithm.name != "decentralized_adamw" or b2 is None or nodes == 1:
            return None
        batch = self.abstract_batch()
        labels = jax.tree.leaves(batch.get("labels")) if isinstance(batch, dict) else []
        remembered = sum(x.size for x in labels) / nodes / (1 - b2)
        if not 0 < remembered < FEW:
            return None
        return (
            f"with config.algorithm.b2={b2} a node's Adam remembers {remembered:,.0f} labels; it "
            f"would as many as all-reduce's with {1 - (1 - b2) / nodes:.6g}"
        )

    @property
    def draws_in_order(self) -> bool:
        """Whether batches come from an iterator, from its beginning on."""
        return isinstance(self.dataset, sources.UserData) and self.dataset.is_stream

    @property
    def batch_shapes(self) -> int:
        """How many shapes batches have: one, but for sentence pairs."""
        return self._some_batches.distinct_shapes

    def abstract_batch(self, shape: int = 0) -> data.Batch:
        """The shapes, dtypes and placement of a step's batch, of one of `batch_shapes`."""
        return self.placement.abstract_batch(self._some_batches.abstract(shape))

    def lower(self, phase: int, shape: int = 0) -> jax.stages.Lowered:
        """The training step of a phase for the placement's devices, traced and not compiled.

        Its batch has one of `batch_shapes`; those of sentence pairs are sorted by length.
        """
        batch = self.abstract_batch(shape)
        return self.train_step().lower(self.abstract_state(), batch, phase=phase)

    def bytes_sent(self, phase: int) -> float:
        """Bytes that a node sends in a step of a phase, the mean over nodes."""
        return self.algorithm.bytes_sent(self.gossip, self.model.params, phase)

    def batches(self, start: int = 0) -> Iterator[data.Batch]:
        """The batches of this process's nodes, from step `start` on."""
        return sources.drawn(self.node_batches(self.placement.own), start)

    def evaluation(self) -> Evaluation:
        """The evaluation on the test split, with batch statistics as the config says."""
        count = self.config.recalibrate_batches if jax.tree.leaves(self.model.statistics) else 0
        drawn = sources.drawn(self.node_batches(None, count)) if count else ()
        pooled = (jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), batch) for batch in drawn)
        return Evaluation(
            MeshObjective(**vars(self.objective)),
            self.placement,
            sources.tests(self.dataset.test, self.config.eval_batch, self.config.eval_examples),
            pooled,
        )

    @property
    def executables(self) -> int:
        """Compiled steps: one for each distinct round, and shape of a batch."""
        return len(set(self.phases)) * self.batch_shapes

    @property
    def first_steps(self) -> int:
        """Steps in which most of the executables are compiled: a period, or one for each."""
        return max(len(self.phases), self.executables)

    def final_scores(self, evaluation: Evaluation, state: TrainState) -> dict[str, Any]:
        """The task's own scores of the mean model, which take too long to be taken on the way."""
        if self.task.scores is None:
            return {}
        mean = evaluation.mean_model(state.params, state.statistics)
        scores = self.task.scores(self.model.bind(*mean, self.model.frozen))
        return {f"eval/{name}": score for name, score in scores.items()}

    @property
    def _is_fsdp(self) -> bool:
        return self.gossip.specs is not None and self.config.model_parallel == "fsdp"

    @functools.cached_property
    def _specs(self) -> TrainState:
        """Over the axis "model", of the state's leaves without nodes, a prefix tree."""
        all_of_it: Any = REPLICATED
        if self.gossip.specs is None:
            return TrainState(*[all_of_it] * 4)
        shapes = jax.eval_shape(self.tx.init, self.model.params)
        opt_state = sharding.state_specs(shapes, self.model.params, self.gossip.specs)
        return TrainState(all_of_it, self.gossip.specs, all_of_it, opt_state)

    @functools.cached_property
    def _lifted_init(self) -> Lifted:
        shardings = self.placement.shardings(self._specs.opt_state)
        return self.placement.lift(self.tx.init, donate_argnums=(), out_shardings=shardings)

    @functools.cached_property
    def _some_batches(self) -> Any:
        """Of one node, which tells the shapes."""
        return self.node_batches(self.placement.own[:1])

    def node_batches(self, of_nodes: Sequence[int] | None, steps: int | None = None) -> Any:
        """The training batches of some nodes, None: of all; for some steps, None: of the run."""
        return factories.make_batches(self.config, self.dataset, self.parts, of_nodes, steps)


class TrainStep:
    """The compiled step of a run, with the parameters that are not trained."""

    def __init__(self, lifted: Lifted, frozen: Any, placement: Placement):
        self.lifted, self._placement = lifted, placement
        self._frozen = frozen

    @property
    def note(self) -> str | None:
        """How simulated nodes run, if there is anything to say, after the first step."""
        return self.lifted.note if isinstance(self.lifted, Simulated) else None

    def __call__(self, state: TrainState, batch: data.Batch, *, phase: int) -> Any:
        """The next state, and metrics by node."""
        return self.lifted(state, batch, self._placed, phase=phase)

    @functools.cached_property
    def _placed(self) -> Any:
        return self._placement.replicate(self._frozen)

    def trace(self, state: Any, batch: Any, *, phase: int) -> jax.stages.Traced:
        """The step, traced for the shapes and placement of what it is given."""
        lies = self._placement.replicated
        frozen = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=lies), self._frozen
        )
        return self.lifted.trace(state, batch, frozen, phase=phase)

    def lower(self, state: Any, batch: Any, *, phase: int) -> jax.stages.Lowered:
        """`trace`, as what compilers take."""
        return self.trace(state, batch, phase=phase).lower()


def build(
    config: ConfigDict,
    task: Task | None = None,
    optimizer: Callable[[Gossip], optax.GradientTransformationExtraArgs] | None = None,
    *,
    abstract: bool = False,
    devices: Sequence[jax.Device] | None = None,
) -> Run:
    """Validate a config and build what it stands for.

    Args:
      config: a complete config.
      task: what is trained; None: what the config says, by a file of its own or by name.
      optimizer: of the user's, where config.algorithm.name says so.
      abstract: neither read a named data set nor allocate a named model: shapes and sizes stand for
        them, and all the run can do is `lower`.
      devices: that a mesh may have, and that need not be here; None: all of JAX's.

    Raises:
      ConfigError: it cannot run.
    """
    serialization.complete(config)
    validate.validate(config, abstract=abstract, devices=devices)
    task, dataset = _task_and_data(config, task, abstract=abstract)
    topology = factories.make_topology(config)
    placement = _place(config, topology, devices)
    parts = factories.make_partition(config, dataset)
    made = _objective(config, task, dataset, parts, placement.own[:1])
    if isinstance(dataset, sources.UserData):
        rows = config.batch_size // config.nodes
        dataset.normalizer.set_columns_read(functools.partial(columns_read, made, rows))
    specs = factories.make_specs(config, task.model, made.pure.params)
    gossip = factories.make_gossip(config, topology, placement.platform, specs, made.pure.bytes)
    return Run(
        config=config,
        task=task,
        objective=made,
        dataset=dataset,
        parts=parts,
        topology=topology,
        gossip=gossip,
        algorithm=algorithm_for(config, optimizer, made, gossip),
        phases=factories.phases(config, topology),
        placement=placement,
    )


def model_of(config: ConfigDict) -> tuple[str, Pure]:
    """The model of a config, and its name; of one that is named, without its data and arrays."""
    task, dataset = _task_and_data(config, None, abstract=True)
    parts = factories.make_partition(config, dataset)
    return _name(config, task), _objective(config, task, dataset, parts, [0]).pure


def _name(config: ConfigDict, task: Task) -> str:
    return config.model.name if config.task.file is None else type(task.model).__name__


def _task_and_data(
    config: ConfigDict, task: Task | None, *, abstract: bool
) -> tuple[Task, data.Dataset | sources.UserData]:
    if task is None and config.task.file is None:
        dataset = factories.make_dataset(config, abstract=abstract)
        return make_task(config, dataset, abstract=abstract), dataset
    task = load(config) if task is None else task
    console = screen(quiet=jax.process_index() > 0)
    normalizer = Normalizer(functools.partial(console.print, soft_wrap=True))
    own = sources.UserData(
        task.train, task.test, config.batch_size, config.eval_examples, normalizer
    )
    validate.check_data(config, own)
    return task, own


def _objective(
    config: ConfigDict,
    task: Task,
    dataset: data.Dataset | sources.UserData,
    parts: Sequence[np.ndarray],
    nodes: Sequence[int],
) -> Objective:
    batch = factories.make_batches(config, dataset, parts, nodes).abstract()
    made = objective(task.model, task.loss, batch, seed=config.seed, trainable=task.trainable)
    if made.spans_nodes:
        validate.check_node_axis(config)
    return dataclasses.replace(made, pure=with_master_weights(made.pure))


def _place(
    config: ConfigDict, topology: Topology, devices: Sequence[jax.Device] | None
) -> Placement:
    if factories.lift_of(config) == "simulate":
        placement = Placement(config.nodes, vmapped=config.vmapped)
        options = compiler.options(placement.platform)
        return dataclasses.replace(placement, compiler_options=options)
    mesh = nodes.make_mesh(**factories.mesh_sizes(config), devices=devices)
    placement = Placement(config.nodes, mesh, factories.batch_axes(config))
    options = factories.compiler_options(config, topology, placement.platform)
    placement = dataclasses.replace(placement, compiler_options=options)
    if config.compiler_options is not None:
        _check_options(config.compiler_options, placement)
    return placement


def _check_options(text: str, placement: Placement) -> None:
    """Compile next to nothing: only XLA knows its options."""
    number = placement.abstract(np.zeros([], np.float32))
    try:
        placement.lift(lambda x: x, donate_argnums=()).lower(number).compile()
    except jax.errors.JaxRuntimeError as error:
        raise ConfigError(
            f"config.compiler_options={text!r}: {str(error).splitlines()[0]}; write options of the "
            f"XLA in jaxlib {jax.lib.__version__}"
        ) from error
