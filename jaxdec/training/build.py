"""Builds a run from a config: its model, data, optimizer and training step."""

import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

from jaxdec import algorithms, data, nodes
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.data import prefetch, sources
from jaxdec.data.normalize import Normalizer
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.models import blocks, builders, sharding
from jaxdec.models.gpt import Gpt, Origin
from jaxdec.models.node_mesh import has_stacked
from jaxdec.models.pure import Pure, with_master_weights
from jaxdec.models.sharding import Annotation
from jaxdec.topology import Topology, isolated
from jaxdec.training import (
    clocks,
    communication,
    device_memory,
    eval_batches,
    hierarchy,
    muon_run,
    node_starts,
    precision,
    reading,
)
from jaxdec.training.algorithm import Algorithm, Factory, averages_gradients, make_algorithm
from jaxdec.training.configuration import factories, serialization, sharing, validate
from jaxdec.training.configuration.settings import BuiltinData, Settings, resolve, resolve_data
from jaxdec.training.evaluate import Evaluation, NodeMetrics
from jaxdec.training.given_rounds import GivenRounds
from jaxdec.training.initialization import (
    frozen_initializer,
    initializes_infinite,
    params_initializer,
)
from jaxdec.training.own_tests import OwnTests
from jaxdec.training.placement import REPLICATED, Placement
from jaxdec.training.processes import JAX_PROCESSES, Processes
from jaxdec.training.reporting.console import screen
from jaxdec.training.small_evaluation import SmallEvaluation
from jaxdec.training.state import AXES, TrainState
from jaxdec.training.step import Overlapped, make_node_step
from jaxdec.training.tasks.builtin import make_task
from jaxdec.training.tasks.objective import MeshObjective, Objective, objective
from jaxdec.training.tasks.task import Task, load
from jaxdec.training.tasks.used_columns import columns_read
from jaxdec.xla import compiler, overlap, streams
from jaxdec.xla.dispatch import Lifted
from jaxdec.xla.per_node import Simulated

# Accuracy suffers if Adam's second moment averages over fewer labels than this.
FEW = 2000


@dataclasses.dataclass(frozen=True)
class Run:
    """All objects of a training run. Creating one neither writes files nor compiles the step."""

    config: ConfigDict
    settings: Settings
    task: Task
    objective: Objective
    dataset: data.Dataset | sources.UserData
    parts: Sequence[np.ndarray]  # The indices of each node's training examples.
    topology: Topology
    gossip: Gossip
    algorithm: Algorithm
    phases: tuple[int, ...]  # The static gossip phase of each step in a period.
    placement: Placement
    frozen_specs: PyTree = REPLICATED  # How the frozen parameters are sharded within a node.
    # The stacked parameters and statistics of this process's nodes, unless all start alike.
    starts: tuple[PyTree, PyTree] | None = dataclasses.field(default=None, kw_only=True)
    processes: Processes = JAX_PROCESSES  # If each has one node, so do the placement and the state.
    # Builds the same task and optimizer for another config.
    rebuild: Callable[..., "Run"] = lambda config: build(config)
    # A run with the same code and another seed, whose traced functions this one uses.
    like: "Run | None" = dataclasses.field(default=None, kw_only=True, repr=False)

    @property
    def own_nodes(self) -> tuple[int, ...]:
        """The nodes that this process trains."""
        return _own_nodes(self.placement, self.processes)

    @property
    def mesh_objective(self) -> MeshObjective:
        """The model and loss as a pure function, adapted to inputs that are sharded on a mesh."""
        return MeshObjective(
            **vars(self.objective),
            gathers=self._is_fsdp,
            specs=self.gossip.specs,
            disable_passes=self.settings.disable_passes,
        )

    @property
    def model(self) -> Pure:
        """One node's model, as pytrees of arrays and the pure functions that use them."""
        return self.objective.pure

    @property
    def model_name(self) -> str:
        """The name of a built-in model, or the class name of a custom one."""
        return _name(self.settings, self.task)

    @property
    def origin(self) -> Origin | None:
        """The published model that the run fine-tunes, if `from_pretrained` loaded its model."""
        return self.task.model.origin if type(self.task.model) is Gpt else None

    @functools.cached_property
    def tx(self) -> optax.GradientTransformationExtraArgs:
        """The optax transform, which uses this run's gossip."""
        return self.algorithm(self.gossip)

    @functools.cached_property
    def given_rounds(self) -> GivenRounds | None:
        """The source of each step's graph and masses, if the compiled step takes them as data."""
        settings = self.settings
        if not (settings.graph_is_data or settings.has_masses):
            return None
        all_reduces = settings.has_masses and settings.sync is None
        all_reduces = all_reduces and averages_gradients(
            self.algorithm, self.gossip, self.model.params
        )
        if all_reduces and settings.participation < 1:
            raise ConfigError(
                f"config.participation={settings.participation} would leave absent nodes behind, "
                "because an all-reduce of gradients never averages models; use "
                "config.local_steps=1 with the outer optimizer 'fedavg' on the topology 'complete'"
            )
        own = []
        if settings.weight_nodes == "examples":
            own = sources.sizes(self.dataset, self.parts, self.own_nodes, settings.node_batch_size)
        return GivenRounds(
            settings,
            lambda: self.placement.gather_own(np.array(own)),
            all_reduces,
            self.algorithm.pattern,
            clocks.of_method(self.algorithm, self.gossip, self.model.params),
        )

    def initial_state(self) -> TrainState:
        """Returns the state at step 0 on the run's devices."""
        params, statistics = self.initial_model()
        opt_state = self._lifted_init(params)
        step = self.placement.replicate(np.zeros([], np.int32))
        return TrainState(step, params, statistics, opt_state)

    def initial_model(self) -> tuple[PyTree, PyTree]:
        """Returns the parameters and batch statistics of `initial_state`."""
        specs = self.state_specs.params
        if self.starts is not None:
            params, statistics = self.placement.put_own(self.starts, (specs, REPLICATED))
        else:
            statistics = self.placement.spread(self.model.statistics)
            if self.model.initialize is None:
                params = self.placement.spread(self.model.params, specs)
            else:
                params = params_initializer(self.model, self.placement, specs)()
        return params, statistics

    def train_step(self) -> "TrainStep":
        """Returns the step for all nodes: `(state, batch, phase=) -> (state, metrics)`."""
        frozen, specs = self.model.frozen, self.frozen_specs
        return TrainStep(self._lifted_step, frozen, self.placement, specs, self.given_rounds)

    @functools.cached_property
    def _lifted_step(self) -> Lifted:
        """The jitted step, which keeps what the check of memory has compiled."""
        platform, hierarchical = self.placement.platform, self.gossip.local_axis is not None
        shares: Any = compiler.INTERLEAVE_ARGS.get(platform, {}) if hierarchical else {}
        interleave: Any = functools.partial(overlap.interleave_collectives, **shares)
        objective = self.mesh_objective
        overlapped, unrolled_ends = None, False
        if communication.overlaps_gradient(self.settings, platform):
            replaces_params = self.settings.algorithm.name in algorithms.ON_MIXED
            overlapped = Overlapped(self.gossip, self.algorithm, replaces_params, interleave)
        elif self.placement.mesh is not None:
            # XLA cannot start or finish an outside transfer in the middle of a loop.
            is_chained = self.settings.algorithm.gossips and hierarchical
            unrolled_ends = is_chained or self.settings.algorithm.sends_after_gradient
        make = functools.partial(
            make_node_step,
            objective,
            accumulate=self.settings.accumulate,
            seed=self.settings.seed,
            axes=self.gossip.axes,
            unrolled_ends=unrolled_ends,
            overlapped=overlapped,
            extra_args=self.algorithm.extra_args,
        )
        given = self.given_rounds
        step = (
            make(self.tx) if given is None else given.node_step(make, self.algorithm, self.gossip)
        )
        if communication.has_second_stream(self.settings, platform):
            step = streams.separated(step, communication.max_exchanges(self.settings))
        sends_shares = self.settings.lift == "mesh" and self.settings.mesh.data > 1
        has_stages = hierarchical or self.gossip.parts > 1 or sends_shares
        if has_stages and "overlap" not in self.settings.disable_passes:
            step = interleave(step)
        # The output keeps the input's sharding, so the next step does not recompile.
        state = dataclasses.replace(
            self.placement.shardings(self.state_specs), step=self.placement.replicated
        )
        in_axes = (AXES, 0, None) if given is None else (AXES, 0, None, None)
        return self.placement.lift(
            step, in_axes=in_axes, out_axes=(AXES, 0), out_shardings=(state, None)
        )

    def abstract_state(self) -> TrainState:
        """Returns the shapes, dtypes and shardings of `initial_state` without allocating it."""
        params = self.placement.abstract(self.model.params, self.state_specs.params)
        statistics = self.placement.abstract(self.model.statistics)
        shapes = self._lifted_init.eval_shape(params)
        opt_state = self.placement.abstract_stacked(shapes, self.state_specs.opt_state)
        step: Any = jax.ShapeDtypeStruct((), np.int32, sharding=self.placement.replicated)
        return TrainState(step, params, statistics, opt_state)

    @property
    def hint(self) -> str | None:
        """A warning that Adam's second-moment estimate may be too noisy, or None.

        Each node averages squared gradients over about 1 / (1 − β₂) of its own batches. The warning
        is given if those batches together hold fewer than `FEW` prediction targets, such as one
        class label per image or one token per text position.
        """
        b2, nodes = self.settings.algorithm.options.get("b2"), self.settings.nodes
        if self.settings.algorithm.name != "decentralized_adamw" or b2 is None or nodes == 1:
            return None
        batch = self.abstract_batch()
        labels = jax.tree.leaves(batch.get("labels")) if isinstance(batch, dict) else []
        remembered = sum(x.size for x in labels) / nodes / (1 - b2)
        if not 0 < remembered < FEW:
            return None
        return (
            f"with config.algorithm.b2={b2}, Adam's second moment averages over only "
            f"{remembered:,.0f} labels per node; to match all-reduce, set it to "
            f"{1 - (1 - b2) / nodes:.6g}"
        )

    @property
    def is_small(self) -> bool:
        """Whether the nodes are simulated, and their work is worth merging into fewer calls."""
        placement = self.placement
        if placement.mesh is not None or "step_loop" in placement.disable_passes:
            return False
        return _weight_bytes(self.model, placement.n) <= sharing.SMALL_BYTES

    @property
    def draws_in_order(self) -> bool:
        """Whether the training data is an iterator, which can only be read from its beginning."""
        return isinstance(self.dataset, sources.UserData) and self.dataset.is_stream

    @property
    def reads_table(self) -> bool:
        """Whether the training examples are rows of arrays. See `NodeBatches.of_steps`."""
        return getattr(self._sample_batches, "is_table", False)

    @property
    def batch_shapes(self) -> int:
        """The number of distinct batch shapes. Only translation datasets have more than one."""
        return self._sample_batches.distinct_shapes

    def abstract_batch(self, shape: int = 0) -> data.Batch:
        """Returns `ShapeDtypeStruct`s for a training batch.

        Batches may come in several shapes, and `shape` is the index of the one to describe.
        """
        return self.placement.abstract_batch(self._sample_batches.abstract(shape))

    def lower(self, phase: int, shape: int = 0) -> jax.stages.Lowered:
        """Lowers the jitted training step for the run's devices.

        `phase` is the step's position in the repeating communication schedule. `shape` is the index
        of the batch shape. Only translation datasets have more than one batch shape. Their shapes
        are numbered in order of sentence length.
        """
        batch = self.abstract_batch(shape)
        return self.train_step().lower(self.abstract_state(), batch, phase=phase)

    def lower_initialization(self) -> dict[str, jax.stages.Lowered]:
        """Lowers the jitted functions that create the initial training state.

        Returns {name: lowered function}. Weights that are already initialized only need copying to
        the devices. In that case, the only function is the optimizer's initializer.
        """
        model, placement, lowered = self.model, self.placement, {}
        if model.initialize is not None:
            lowered["parameters"] = params_initializer(
                model, placement, self.state_specs.params
            ).lower()
            if jax.tree.leaves(model.frozen):
                lowered["frozen"] = frozen_initializer(model, placement, self.frozen_specs).lower()
        return lowered | {"optimizer": self._lifted_init.lower(self.abstract_state().params)}

    def lower_evaluation(self) -> dict[str, jax.stages.Lowered]:
        """Lowers the jitted functions of an evaluation, keyed by name. Empty without test data."""
        state, test = self.abstract_state(), max(self.test_sets.values(), key=len, default=None)
        if not test:
            return {}
        if isinstance(test, list):
            batch = test[0]
        else:
            rows = min(self.eval_rows, self.settings.eval_examples or len(test), len(test))
            rows += -rows % self._batch_shards if self.settings.eval_batch is None else 0
            batch = jax.tree.map(lambda x: x.update(shape=(rows, *x.shape[1:])), self._microbatch)
        return self._evaluation({}).lower(state.params, state.statistics, batch)

    @functools.cached_property
    def eval_rows(self) -> int:
        """The number of test examples that a node evaluates at a time."""
        if self.like is not None:
            return self.like.eval_rows
        return self.settings.eval_batch or eval_batches.default_rows(
            self.objective, self._microbatch, self._batch_shards, self.placement.nodes_per_device
        )

    @property
    def _batch_shards(self) -> int:
        return 1 if self.placement.mesh is None else self.settings.mesh.batch_shards

    @property
    def _microbatch(self) -> data.Batch:
        """The array shapes of one node's microbatch, or of its longest one if lengths vary."""
        return jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(
                (x.shape[0] // self.settings.accumulate, *x.shape[1:]), x.dtype
            ),
            self._sample_batches.abstract(self.batch_shapes - 1),
        )

    def with_frozen(self, frozen: PyTree) -> "Run":
        """Returns a copy of the run that has `frozen` as its non-trainable parameters."""
        pure = self.model._replace(frozen=frozen)
        run = dataclasses.replace(self, objective=dataclasses.replace(self.objective, pure=pure))
        if "_lifted_step" in vars(self):  # It takes the frozen parameters as an argument.
            vars(run)["_lifted_step"] = self._lifted_step
        return run

    @property
    def model_shards(self) -> int:
        """The number of devices over which one model is sharded."""
        return 1 if self.gossip.specs is None else self.settings.mesh.model

    def bytes_sent(self, phase: int) -> float:
        """Returns the bytes that a node sends in one training step, averaged over nodes.

        `phase` is the step's position in the repeating communication schedule.
        """
        return self.algorithm.bytes_sent(self.gossip, self.model.params, phase)

    def mean_bytes_sent(self) -> float:
        """Returns the bytes that a node sends per step, averaged over nodes and steps."""
        return float(self._bytes_so_far[-1] / len(self.bytes_by_step))

    def bytes_until(self, steps: int) -> float:
        """Returns the bytes that a node sends in the first `steps` steps, averaged over nodes."""
        periods, rest = divmod(steps, len(self.bytes_by_step))
        return float(periods * self._bytes_so_far[-1] + self._bytes_so_far[rest])

    def relative_traffic(self, steps: int) -> float:
        """Returns the bytes sent in the first `steps` steps, relative to as many average steps.

        It differs from 1 if those steps end within a period, such as between two exchanges.
        """
        average = self.mean_bytes_sent() * steps
        return self.bytes_until(steps) / average if average else 1.0

    @functools.cached_property
    def _bytes_so_far(self) -> np.ndarray:
        return np.cumsum([0.0, *(size for _, size in self.bytes_by_step)])

    @functools.cached_property
    def bytes_by_step(self) -> list[tuple[int, float]]:
        """The phase of each step of a period, and the bytes that a node sends in that step."""
        phases = range(self.topology.period) if self.settings.is_bucketed else self.phases
        shares = {} if self.given_rounds is None else self.given_rounds.traffic
        return self.algorithm.bytes_by_step(self.gossip, self.model.params, phases, shares)

    def batches(self, start: int = 0) -> Iterator[data.Batch]:
        """Returns the batches of this process's nodes, beginning at step `start`."""
        return sources.drawn(self.node_batches(self.own_nodes), start, self.budget)

    @property
    def budget(self) -> prefetch.Budget:
        """What this process may use to read training batches ahead of time."""
        return reading.budget(self.config.data.workers)

    @property
    def _test_budget(self) -> prefetch.Budget:
        return dataclasses.replace(self.budget, bytes=prefetch.EVALUATION_BYTES)

    def evaluation(self) -> Evaluation:
        """Returns the evaluator for the run's test data."""
        count = self.settings.recalibrate_batches if jax.tree.leaves(self.model.statistics) else 0
        drawn = sources.drawn(self.node_batches(None, count), 0, self._test_budget) if count else ()
        pooled = (jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), batch) for batch in drawn)
        batches: dict[str, Any] = {k: self._test_batches(x) for k, x in self.test_sets.items()}
        if isinstance(self.dataset, sources.UserData):
            for name in self.dataset.own_test_sets:
                own = [self.dataset.test_of(name, node) for node in self.own_nodes]
                if most := self.settings.eval_examples:
                    own = [each and data.EvenlySpaced(each, most) for each in own]
                batches[name] = OwnTests(
                    own, self.placement, self.eval_rows, self._microbatch, self._test_budget
                )
        return self._evaluation(batches, pooled)

    @property
    def test_sets(self) -> dict[str, data.Examples | list[data.Batch]]:
        """The test sets by name. An unnamed one has the empty string as its key."""
        dataset = self.dataset
        return dataset.test_sets if isinstance(dataset, sources.UserData) else {"": dataset.test}

    def _test_batches(self, test: data.Examples | list[data.Batch]) -> Iterable[data.Batch]:
        if isinstance(test, list):
            return test
        shards = self._batch_shards if self.settings.eval_batch is None else 1
        most = self.settings.eval_examples
        return sources.tests(test, self.eval_rows, most, self._test_budget, shards)

    def _evaluation(
        self, batches: dict[str, Iterable[data.Batch]], recalibration: Iterable[data.Batch] = ()
    ) -> Evaluation:
        make = self.processes.make_evaluation
        node_metrics: NodeMetrics = "none" if self.settings.eval_nodes is False else "own"
        if self.settings.eval_nodes is None and not self.settings.algorithm.gossips:
            node_metrics = "mean"
        if make is Evaluation and self.is_small and node_metrics == "own":
            make = SmallEvaluation
        return make(
            self.mesh_objective,
            self.placement,
            batches,
            recalibration,
            specs=self.state_specs.params,
            frozen_specs=self.frozen_specs,
            node_metrics=node_metrics,
        )

    @property
    def executables(self) -> int:
        """How many versions of the training step are compiled.

        Each combination of communication pattern and batch shape needs its own version.
        """
        return len(set(self.phases)) * self.batch_shapes

    @property
    def first_steps(self) -> int:
        """The number of initial steps that may trigger compilation.

        They are not timed or profiled.
        """
        return max(len(self.phases), self.executables)

    def final_scores(self, evaluation: Evaluation, state: TrainState) -> dict[str, Any]:
        """Evaluates the mean model with `Task.scores`, which gives expensive metrics such as BLEU.

        These metrics are computed only once, after training.
        """
        if self.task.scores is None:
            return {}
        mean = evaluation.mean_model(state.params, state.statistics, state.node_weights)
        scores = self.task.scores(self.model.bind(*mean, self.model.frozen))
        return {f"eval/{name}": score for name, score in scores.items()}

    @property
    def _is_fsdp(self) -> bool:
        return self.gossip.specs is not None and self.settings.mesh.model_parallel == "fsdp"

    @functools.cached_property
    def state_specs(self) -> TrainState:
        """The PartitionSpecs of one node's state over the "model" axis, as a prefix tree."""
        replicated: Any = REPLICATED
        if self.gossip.specs is None:
            return TrainState(*[replicated] * 4)
        shapes = jax.eval_shape(self.tx.init, self.model.params)
        opt_state = sharding.state_specs(
            shapes, self.model.params, self.gossip.specs, self.model_shards
        )
        return TrainState(replicated, self.gossip.specs, replicated, opt_state)

    @functools.cached_property
    def _lifted_init(self) -> Lifted:
        if self.like is not None:
            return self.like._lifted_init
        shardings = self.placement.shardings(self.state_specs.opt_state)
        return self.placement.lift(self.tx.init, donate_argnums=(), out_shardings=shardings)

    @functools.cached_property
    def _sample_batches(self) -> Any:
        """The batches of a single node, used to look up shapes."""
        return self.node_batches(self.own_nodes[:1])

    def node_batches(self, of_nodes: Sequence[int] | None, steps: int | None = None) -> Any:
        """Returns the training batches of the nodes `of_nodes` for the first `steps` steps.

        None selects all nodes or all steps, respectively.
        """
        return self.settings.batches(self.dataset, self.parts, of_nodes, steps)


class TrainStep:
    """The jitted training step, bound to the run's frozen parameters and to its given rounds."""

    def __init__(
        self,
        lifted: Lifted,
        frozen: PyTree,
        placement: Placement,
        specs: PyTree = REPLICATED,
        given: GivenRounds | None = None,
    ):
        self.lifted, self._placement = lifted, placement
        self._frozen, self._specs, self._given = frozen, specs, given
        self._counter: tuple[jax.Array | None, int] = None, 0  # The last result's step, twice.

    @property
    def note(self) -> str | None:
        """A log message on how many simulated nodes run at once, and how much memory they use.

        There is a message only if the nodes are simulated on one device node by node, rather than
        with `jax.vmap`. Otherwise, and before the first step, the value is None.
        """
        return self.lifted.note if isinstance(self.lifted, Simulated) else None

    def __call__(self, state: TrainState, batch: data.Batch, *, phase: int) -> Any:
        """Runs one step, and returns the new state and each node's metrics.

        `phase` is the step's position in the repeating communication schedule.
        """
        if self._given is None:
            return self.lifted(state, batch, self.placed_frozen, phase=phase)
        # Reading the step from the device would wait for the previous one to finish.
        step = self._counter[1] if state.step is self._counter[0] else int(state.step)
        given = self._placement.replicate(self._given.at(step))
        state, metrics = self.lifted(state, batch, self.placed_frozen, given, phase=phase)
        self._counter = state.step, step + 1
        return state, metrics

    @functools.cached_property
    def placed_frozen(self) -> PyTree:
        """The frozen parameters on the run's devices."""
        return self._placement.replicate(self._frozen, self._specs)

    def abstract_others(self) -> list[PyTree]:
        """Returns `ShapeDtypeStruct`s for the arguments of `lifted` that follow the batch."""
        frozen = self._placement.abstract_shared(self._frozen, self._specs)
        given = [] if self._given is None else [self._placement.abstract_shared(self._given.at(0))]
        return [frozen, *given]

    def trace(self, state: Any, batch: Any, *, phase: int) -> jax.stages.Traced:
        """Traces the step for the shapes and shardings of the arguments."""
        return self.lifted.trace(state, batch, *self.abstract_others(), phase=phase)

    def lower(self, state: Any, batch: Any, *, phase: int) -> jax.stages.Lowered:
        """Lowers the step for the shapes and shardings of the arguments."""
        return self.trace(state, batch, phase=phase).lower()


def build(
    config: ConfigDict,
    task: Task | None = None,
    optimizer: Callable[[Gossip], optax.GradientTransformationExtraArgs] | None = None,
    *,
    abstract: bool = False,
    devices: Sequence[jax.Device] | None = None,
    lazy: bool = False,
    outer: Factory | None = None,
    graphs: Callable[[int], Any] | None = None,
    processes: Processes = JAX_PROCESSES,
    user_data: sources.UserData | None = None,
    host_of: Mapping[jax.Device, int] | None = None,
    like: Run | None = None,
) -> Run:
    """Validates a config and builds its run.

    Args:
      config: A complete config.
      task: The model, loss and data. If None, they come from the config.
      optimizer: The factory of a custom optimizer, as returned by `own_algorithm`.
      abstract: Whether to use only the shapes of a built-in dataset and model. Such a run can be
        lowered but not trained.
      devices: The devices for the mesh. Defaults to `jax.devices()`. If the run is only compiled,
        they may describe hardware that this machine does not have.
      lazy: Whether to skip initializing the weights, because a checkpoint will replace them.
      outer: The factory of a custom outer optimizer. As in DiLoCo, that optimizer updates the model
        when nodes synchronize after several local steps.
      graphs: The topology, if it is a function of the step.
      processes: The processes of the run. If each has one node, it builds only that node.
      user_data: The task's data, if an earlier run has opened it and may have read from it.
      host_of: The host of each of `devices`. Defaults to the hosts of the running job.
      like: A run whose model, loss and optimizer compute the same. If only the seeds of the configs
        differ, the optimizer is not traced again. The weights and the data are never shared.

    Raises:
      ConfigError: The config or task is invalid.
    """
    serialization.complete(config)
    settings, builtin = validate.validate(config, abstract=abstract, devices=devices, graphs=graphs)
    settings = dataclasses.replace(settings, is_one_node=processes.node is not None)
    rebuild = functools.partial(
        build, task=task, optimizer=optimizer, outer=outer, graphs=graphs, processes=processes
    )
    checks_memory = not (abstract or lazy) and device_memory.limit() is not None
    if checks_memory and task is None and builtin and config.model.pretrained is not None:
        # This comes before the weights are read, since they alone may be too large.
        outline = functools.partial(rebuild, abstract=True, devices=devices)
        sized = config.copy_and_resolve_references()
        sized.data.context = builtin.dataset.input_shape[0]
        outlined = outline(sized)
        if jax.process_count() == 1 or not device_memory.weights_fit(outlined):
            device_memory.check(outlined, outline)
        checks_memory = False
    sharded = _is_sharded(settings)
    # A peer's anchor is on the host, where the initial weights would be one more model.
    is_new = task is None and builtin is not None and config.model.pretrained is None
    defers = sharded or (is_new and settings.traits.uses_hub)
    task, dataset, parts = _task_and_data(
        _for_devices(config, devices),
        task,
        builtin,
        abstract=abstract,
        lazy=lazy or defers,
        own=user_data,
    )
    placement = _place(settings, devices)
    first_node = _own_nodes(placement, processes)[:1]
    model_of_node = task.model.load if isinstance(task.model, sources.EachNode) else None
    task, made = _objective(
        settings, task, dataset, parts, first_node, lazy=lazy or defers or abstract
    )
    if isinstance(dataset, sources.UserData):
        read = functools.partial(columns_read, made, settings.node_batch_size)
        dataset.normalizer.set_columns_read(read)
    pure, shapes = made.pure, builtin.batch_shapes if builtin else 1
    # Each device would repeat the convolutions that follow a collective in the model.
    if sharing.pays(settings, _weight_bytes(pure, settings.nodes), shapes) and not made.spans_nodes:
        settings = sharing.divided(settings, jax.device_count())
        placement = _place(settings, None)
    specs, frozen_specs = (
        parameter_specs(settings, task.model, tree, pure.annotations)
        for tree in (pure.params, pure.frozen)
    )
    if pure.initialize and isinstance(dataset, sources.UserData) and not (lazy or abstract):
        made = dataclasses.replace(made, has_infinite=initializes_infinite(pure, placement, specs))
    settings = settings.for_model(assigns=bool(made.assigned), has_infinite=made.has_infinite)
    make_gossip = functools.partial(
        communication.make_gossip,
        platform=placement.platform,
        specs=specs,
        size=pure.bytes,
        scans_layers=has_stacked(pure.params),
    )
    gossip = make_gossip(settings)
    if like is not None and _without_seed(like.config) == _without_seed(settings.config):
        algorithm = dataclasses.replace(like.algorithm, settings=settings)
    else:
        like = None
        algorithm = make_algorithm(settings, optimizer, made, gossip, outer, shapes)
    if (chosen := hierarchy.chosen(algorithm, made, devices, host_of)) is not settings:
        settings = chosen
        gossip = make_gossip(settings)
        algorithm = dataclasses.replace(algorithm, settings=settings)
        placement = _place(settings, devices)
    run = Run(
        config=settings.config,
        settings=settings,
        task=task,
        objective=made,
        dataset=dataset,
        parts=parts,
        topology=settings.topology,
        gossip=gossip,
        algorithm=algorithm,
        phases=algorithm.pattern.phases,
        placement=placement,
        frozen_specs=frozen_specs if sharded else REPLICATED,
        processes=processes,
        rebuild=rebuild,
        like=like,
    )
    if settings.algorithm.name in muon_run.NAMES:
        algorithm = muon_run.for_model(algorithm, made, run._microbatch)
        run = dataclasses.replace(run, algorithm=algorithm)
    if model_of_node is not None and not (lazy or abstract):
        run = _with_starts(run, model_of_node)
    if settings.graph_is_data or settings.has_masses:
        run.mean_bytes_sent()  # This reads and checks all graphs, before a workdir is created.
    if precision.lacks_bfloat16(placement.device):
        precision.warn_if_bfloat16(made, run._microbatch, placement.device)
    # The engine of one program checks it, once all processes have built the same run.
    is_later = settings.traits.is_one_program and (run.origin is None or jax.process_count() > 1)
    if checks_memory and not is_later and (run.origin or not device_memory.is_tiny(run)):
        device_memory.check(run)
    if abstract or not defers or not jax.tree.leaves(pure.frozen):
        return run
    # The step and the evaluation share one sharded copy.
    if pure.initialize is None:
        return run.with_frozen(placement.replicate(pure.frozen, frozen_specs))
    return run.with_frozen(frozen_initializer(pure, placement, frozen_specs)())


def _weight_bytes(model: Pure, n: int) -> int:
    return n * model.bytes + tree_bytes(model.frozen)


def _without_seed(config: ConfigDict) -> dict[str, Any]:
    return config.to_dict() | {"seed": None}


def _with_starts(run: Run, model_of_node: Callable[[int], Any]) -> Run:
    """Returns the run with the initial weights that `model_of_node` gives each of its nodes."""
    node_starts.check_supported(run.algorithm, run.gossip, run.model.params)
    batch = run._sample_batches.abstract()

    def objective_of_node(node: int) -> Objective:
        options: Any = {"seed": run.settings.seed, "trainable": run.task.trainable}
        made = objective(model_of_node(node), run.task.loss, batch, **options)
        return dataclasses.replace(made, pure=with_master_weights(made.pure))

    starts = node_starts.read(objective_of_node, run.own_nodes, batch)
    return dataclasses.replace(run, starts=starts)


def model_of(config: ConfigDict) -> tuple[str, Pure]:
    """Returns (model name, model) for a config.

    A built-in model is not initialized: its weights are placeholders with only a shape and dtype.
    """
    name, made = objective_of(config)
    return name, made.pure


def objective_of(config: ConfigDict) -> tuple[str, Objective]:
    """Like `model_of`, but returns the model together with its loss."""
    settings = resolve(config, isolated(config.nodes))  # The model does not depend on the graph.
    builtin = None if config.task.file else resolve_data(config, settings, abstract=True)
    task, dataset, parts = _task_and_data(config, None, builtin, abstract=True)
    task, made = _objective(settings, task, dataset, parts, [0], lazy=True)
    return _name(settings, task), made


def _for_devices(config: ConfigDict, devices: Sequence[jax.Device] | None) -> ConfigDict:
    """Chooses the dtype "auto" for `devices`, which this machine need not have."""
    if devices and config.model.dtype == "auto":
        config = config.copy_and_resolve_references()
        config.model.dtype = blocks.fast_dtype(devices[0])
    return config


def _own_nodes(placement: Placement, processes: Processes) -> tuple[int, ...]:
    return placement.own if processes.node is None else (processes.node,)


def _is_sharded(settings: Settings) -> bool:
    return settings.mesh.model > 1 and (settings.lift == "mesh" or settings.is_one_node)


def parameter_specs(
    settings: Settings, model: Any, params: PyTree, annotations: dict[str, Annotation] | None = None
) -> PyTree:
    """Returns PartitionSpecs that shard `params` over the mesh axis "model".

    Returns None if the run does not shard its model.
    """
    mesh = settings.mesh
    if not _is_sharded(settings):
        return None
    with factories.as_config_error():
        return sharding.specs(model, params, mesh.model, mesh.model_parallel, annotations)


def _name(settings: Settings, task: Task) -> str:
    return settings.model_name or type(task.model).__name__


def _task_and_data(
    config: ConfigDict,
    task: Task | None,
    builtin: BuiltinData | None,
    *,
    abstract: bool,
    lazy: bool = False,
    own: sources.UserData | None = None,
) -> tuple[Task, data.Dataset | sources.UserData, Sequence[np.ndarray]]:
    """Returns (task, dataset, indices of each node's training examples) for a run.

    A task bundles the model, loss and data. Two flags apply to a built-in model: `abstract`
    replaces the weights with their shapes, and `lazy` postpones initializing the weights. `own` is
    the user's data, if it is open already.
    """
    if task is None and builtin is not None:
        task = make_task(config, builtin.dataset, abstract=abstract, lazy=lazy)
        return task, builtin.dataset, builtin.parts
    task = load(config) if task is None else task
    if own is None:
        note = functools.partial(screen(quiet=jax.process_index() > 0).print, soft_wrap=True)
        own = sources.UserData(
            task.train,
            None,
            config.batch_size,
            config.eval_examples,
            Normalizer(note),
            config.nodes,
            has_workers=bool(config.data.workers),
        )
    validate.check_data(config, own)
    return task, own, factories.make_partition(config, own)


def _objective(
    settings: Settings,
    task: Task,
    dataset: data.Dataset | sources.UserData,
    parts: Sequence[np.ndarray],
    nodes: Sequence[int],
    *,
    lazy: bool,
) -> tuple[Task, Objective]:
    """Returns the task and its `Objective`, which is the model and loss as a pure function.

    If `task.model` is a function that builds a model, the returned task holds the built model.
    `parts[i]` holds the indices of node i's training examples. The batch shapes are found by
    reading the data of the nodes in `nodes`. With `lazy`, no parameters are placed on devices yet.
    """
    batch = settings.batches(dataset, parts, nodes).abstract()
    if isinstance(dataset, sources.UserData) and not dataset.test_sets:
        dataset.add_test(task.test, batch)
        if dataset.own_test_sets:
            validate.check_own_tests(settings)
    if isinstance(task.model, sources.EachNode):
        task = dataclasses.replace(task, model=task.model.load(0))
    made = objective(
        task.model, task.loss, batch, seed=settings.seed, trainable=task.trainable, lazy=lazy
    )
    if made.spans_nodes:
        validate.check_axis_spans_nodes(settings)
    pure = made.pure
    if on_host := settings.is_one_node and not lazy:  # This frees one model's device memory.
        pure = pure._replace(params=jax.device_get(pure.params))
    if on_host or builders.is_builder(task.model):
        task = dataclasses.replace(task, model=pure.bind(pure.params, pure.statistics, pure.frozen))
    return task, dataclasses.replace(made, pure=with_master_weights(pure))


def _place(settings: Settings, devices: Sequence[jax.Device] | None) -> Placement:
    placement = _assign_devices(settings, devices)
    return dataclasses.replace(placement, disable_passes=settings.disable_passes)


def _assign_devices(settings: Settings, devices: Sequence[jax.Device] | None) -> Placement:
    if (
        settings.is_one_node
        and not settings.traits.has_workers
        and settings.mesh.devices_per_node > 1
    ):
        sizes = settings.mesh
        if sizes.devices_per_node > jax.local_device_count():
            raise ConfigError(
                f"config.mesh.data={sizes.data} × config.mesh.model={sizes.model} devices are "
                f"needed per process, but found {jax.local_device_count()}; lower these two "
                f"fields, or on CPU set JAX_NUM_CPU_DEVICES={sizes.devices_per_node}"
            )
        mesh = nodes.make_mesh(1, 1, sizes.data, sizes.model)
        placement = Placement(1, mesh, sizes.batch_axes)
    elif settings.lift == "simulate":
        placement = Placement(
            1 if settings.is_one_node else settings.nodes, vmapped=settings.vmapped
        )
        options = communication.single_device_options(settings, placement.platform)
        return dataclasses.replace(placement, compiler_options=options)
    else:
        mesh = nodes.make_mesh(**settings.mesh.sizes, devices=devices)
        placement = Placement(
            settings.nodes, mesh, settings.mesh.batch_axes, vmapped=settings.vmapped
        )
    options = communication.compiler_options(settings, placement.platform)
    placement = dataclasses.replace(placement, compiler_options=options)
    if settings.compiler_options is not None:
        _check_options(settings.compiler_options, placement)
    return placement


def _check_options(text: str, placement: Placement) -> None:
    """Checks that XLA accepts the compiler options in `text`, by compiling a trivial function."""
    number = placement.abstract(np.zeros([], np.float32))
    try:
        placement.lift(lambda x: x, donate_argnums=()).lower(number).compile()
    except jax.errors.JaxRuntimeError as error:
        raise ConfigError(
            f"config.compiler_options={text!r}: {str(error).splitlines()[0]}; use options that "
            f"XLA supports in jaxlib {jax.lib.__version__}"
        ) from error
