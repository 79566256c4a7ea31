"""The part of a run that computes: its model, optimizer and training step, on their devices."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from jaxdec import algorithms, data
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.config import communication, sharing
from jaxdec.config.settings import Settings
from jaxdec.distributed.placement import REPLICATED, Placement
from jaxdec.errors import ConfigError, setting
from jaxdec.gossip import Gossip, feedback
from jaxdec.models import sharding
from jaxdec.models.gpt import Origin
from jaxdec.models.pure import Pure
from jaxdec.run import packed_state
from jaxdec.run.compiled_step import TrainStep
from jaxdec.run.initialization import frozen_initializer, params_initializer, params_on_host
from jaxdec.run.node_step import NodeStep, OverlappedGossip, make_node_step
from jaxdec.run.optimizer import clocks
from jaxdec.run.optimizer.algorithm import Algorithm, Factory, averages_gradients
from jaxdec.run.optimizer.dynamic_rounds import DynamicRounds, RoundArgument
from jaxdec.run.packed_state import Packing
from jaxdec.run.processes import Processes
from jaxdec.run.shares import Shares
from jaxdec.run.tasks import fused_loss
from jaxdec.run.tasks.objective import MeshObjective, Objective
from jaxdec.topology import Topology
from jaxdec.workdir import array_names, evaluation_point, scale_state
from jaxdec.workdir.state import AXES, TrainState, state_shapes
from jaxdec.xla import compiler
from jaxdec.xla.calls.dispatch import PhasedJit
from jaxdec.xla.scheduling import overlap

RECALIBRATE_BATCHES = 10


@dataclasses.dataclass(frozen=True)
class Program:
    """What a run computes, and where. It knows the shapes of the batches, but reads no data.

    Attributes:
      settings: The run's settings.
      objective: The model and its loss.
      algorithm: Creates the optimizer.
      gossip: The communication between nodes.
      placement: The devices of the nodes.
      processes: The run's processes. If each has one node, so do the placement and the state.
      batches: The arrays' shapes in each kind of batch, for one node.
      count_examples: Returns the number of training examples of each of `own_nodes`.
      model_name: The name of a built-in model, or the class name of a custom one.
      origin: The published model that the run fine-tunes, if `from_pretrained` loaded its model.
      frozen_specs: How the frozen parameters are sharded within a node.
      starts: The stacked parameters and statistics of `own_nodes`, unless all start alike.
      shares: Each node's number of microbatches, unless all have `settings.accumulate`.
      template: A program with the same optimizer and another seed, whose traces this one uses.
    """

    settings: Settings
    objective: Objective
    algorithm: Algorithm
    gossip: Gossip
    placement: Placement
    processes: Processes
    batches: tuple[data.Batch, ...]
    count_examples: Callable[[], list[int]]
    model_name: str
    origin: Origin | None
    frozen_specs: PyTree = REPLICATED
    starts: tuple[PyTree, PyTree] | None = None
    shares: Shares | None = None
    template: "Program | None" = dataclasses.field(default=None, repr=False)

    @property
    def own_nodes(self) -> tuple[int, ...]:
        """The nodes that this process trains."""
        return nodes_of(self.placement, self.processes)

    @property
    def topology(self) -> Topology:
        """The communication graph."""
        return self.settings.topology

    @functools.cached_property
    def phases(self) -> tuple[int, ...]:
        """The static gossip phase of each step in a period."""
        return self.algorithm.pattern.phases

    @property
    def mesh_objective(self) -> MeshObjective:
        """The model and loss as a pure function, adapted to inputs that are sharded on a mesh."""
        is_on_one_gpu = self.placement.mesh is None and self.placement.platform == "gpu"
        # A deterministic program has no Triton kernels, and so none that computes the odds.
        may_fuse = is_on_one_gpu and not self.settings.deterministic
        return MeshObjective(
            **vars(self.objective),
            gathers=self.gossip.specs is not None and self.settings.mesh.model_parallel == "fsdp",
            specs=self.gossip.specs,
            disable_passes=self.settings.disable_passes,
            fuses_loss=may_fuse and fused_loss.PASS not in self.settings.disable_passes,
        )

    @property
    def model(self) -> Pure:
        """One node's model, as pytrees of arrays and the pure functions that use them."""
        return self.objective.pure

    @property
    def model_shards(self) -> int:
        """The number of devices over which one model is sharded."""
        return 1 if self.gossip.specs is None else self.settings.mesh.model

    @functools.cached_property
    def tx(self) -> optax.GradientTransformationExtraArgs:
        """The optax transform, which uses this run's gossip."""
        return self.algorithm(self.gossip)

    @functools.cached_property
    def dynamic_rounds(self) -> DynamicRounds | None:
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
                f"{setting('participation')}={settings.participation} would leave absent nodes "
                "behind, because an all-reduce of gradients never averages models; use "
                f"{setting('local_steps')}=1 with the outer optimizer 'fedavg' on the topology "
                "'complete'"
            )
        own = self.count_examples() if settings.weight_nodes == "examples" else []
        return DynamicRounds(
            settings,
            lambda: self.placement.gather_own(np.array(own)),
            all_reduces,
            self.algorithm.pattern,
            clocks.method_counters(self.algorithm, self.gossip, self.model.params),
        )

    def round_arguments(self, step: int) -> list[RoundArgument]:
        """Returns the last argument of a step if that takes its round as data, or else nothing."""
        return [] if self.dynamic_rounds is None else [self.dynamic_rounds.at(step)]

    @property
    def pushes(self) -> bool:
        """Whether the optimizer gossips on a graph that is only column-stochastic."""
        return self.topology.column_stochastic or self.algorithm.pattern.pushes

    @property
    def masses(self) -> np.ndarray | None:
        """How much each node counts, unless all count equally. All processes ask together."""
        sizes = np.ones(self.settings.nodes)
        if self.dynamic_rounds is not None and not self.pushes:
            sizes = sizes * self.dynamic_rounds.masses
        if self.settings.scored is not None:
            sizes = sizes * self.settings.scored
        return None if (sizes == sizes[0]).all() else sizes

    def node_weights(self, state: TrainState) -> Any:
        """Returns each node's weight in the mean model, or None if all count equally."""
        if not self.pushes or state.node_weights is None:
            return self.masses
        return state.node_weights if self.masses is None else state.node_weights * self.masses

    @functools.cached_property
    def recalibrate_batches(self) -> int:
        """The number of batches on which the mean model recomputes its batch statistics.

        Those of absent nodes are stale, and under a schedule-free optimizer they belong to other
        weights than the model's.
        """
        if self.settings.recalibrate_batches or not self.objective.batch_statistics:
            return (
                self.settings.recalibrate_batches if jax.tree.leaves(self.model.statistics) else 0
            )
        is_schedule_free = evaluation_point.sources(array_names.named_leaves(self.abstract_state()))
        return RECALIBRATE_BATCHES if is_schedule_free or self.settings.participation < 1 else 0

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
            if self.objective.scales_loss:
                first = self.placement.spread(self.objective.initial_statistics)
                statistics = scale_state.carried_over(first, statistics)
        else:
            statistics = self.placement.spread(self.objective.initial_statistics)
            if self.initializes_in_place:
                params = params_initializer(self.model, self.placement, specs)()
            else:
                params = self.placement.spread(self.initial_params, specs)
        return params, statistics

    @property
    def initializes_in_place(self) -> bool:
        """Whether the initial weights stay off the host, as those of shards and of peers must."""
        is_whole = self.gossip.specs is None and not self.settings.traits.uses_hub
        return self.model.initialize is not None and not is_whole

    @functools.cached_property
    def initial_params(self) -> PyTree:
        """One node's initial parameters, which this computes if the model has only their shapes."""
        return self.model.params if self.model.initialize is None else params_on_host(self.model)

    def train_step(self) -> TrainStep:
        """Returns the step for all nodes: `(state, batch, phase=) -> (state, metrics)`."""
        frozen, specs = self.model.frozen, self.frozen_specs
        phases = self.phases if self.settings.traits.is_one_program else ()
        lifted, packing = self._jitted_steps
        return TrainStep(
            lifted, frozen, self.placement, specs, self.dynamic_rounds, phases, packing
        )

    @functools.cached_property
    def _jitted_steps(self) -> tuple[PhasedJit, Packing | None]:
        """The step for plain and for packed states. They keep what the memory check compiles."""
        step, placement = self.node_step(self.settings.seed), self.placement
        others = (0, None) if self.dynamic_rounds is None else (0, None, None)
        # The output keeps the input's sharding, so the next step does not recompile.
        state = dataclasses.replace(
            placement.shardings(self.state_specs), step=placement.replicated
        )
        lifted = placement.lift(
            step, in_axes=(AXES, *others), out_axes=(AXES, 0), out_shardings=(state, None)
        )
        if placement.mesh is None or packed_state.PASS in self.settings.disable_passes:
            return lifted, None
        algorithm, like = self.settings.algorithm, self.abstract_state()
        sends_first = algorithm.gossips and not (algorithm.waits_for_gradient or self.settings.sync)
        return lifted, Packing(step, others, placement, self.state_specs, like, sends_first)

    def node_step(self, seed: Any, algorithm: Factory | None = None) -> NodeStep:
        """Returns one node's step, arranged for its devices.

        For simulated nodes, `algorithm` may replace the run's by one with another learning rate.
        """
        platform, hierarchical = self.placement.platform, self.gossip.local_axis is not None
        shares: Any = compiler.INTERLEAVE_ARGS.get(platform, {}) if hierarchical else {}
        sends_int4 = self.placement.mesh is not None and self.gossip.few_bits == 4
        has_two_hops = sends_int4 and feedback.is_delayed(self.abstract_state().opt_state)
        shares = {"delayed": True} if has_two_hops else shares
        interleave: Any = functools.partial(overlap.interleave_collectives, **shares)
        objective = self.mesh_objective
        overlapped, unrolled_ends = None, False
        if communication.overlaps_gradient(self.settings, platform):
            replaces_params = self.settings.algorithm.name in algorithms.ON_MIXED
            replaces_params &= self.settings.gossip_momentum is None  # It needs W x − x.
            overlapped = OverlappedGossip(self.gossip, self.algorithm, replaces_params, interleave)
        elif self.placement.mesh is not None and not has_two_hops:
            # XLA cannot start or finish an outside transfer in the middle of a loop.
            is_chained = self.settings.algorithm.gossips and hierarchical
            unrolled_ends = is_chained or self.settings.algorithm.sends_after_gradient
        make = functools.partial(
            make_node_step,
            objective,
            accumulate=self.settings.accumulate,
            seed=seed,
            axes=self.gossip.axes,
            unrolled_ends=unrolled_ends,
            in_halves=has_two_hops,
            overlapped=overlapped,
            extra_args=self.algorithm.extra_args,
            shares=self.shares,
            may_search=self.algorithm.may_search(self.gossip, self.model.params),
        )
        if self.dynamic_rounds is None:
            step = make(algorithm(self.gossip) if algorithm else self.tx)
        else:
            step = self.dynamic_rounds.node_step(make, algorithm or self.algorithm, self.gossip)
        sends_shares = self.settings.lift == "mesh" and self.settings.mesh.data > 1
        has_stages = hierarchical or self.gossip.parts > 1 or sends_shares or has_two_hops
        if has_stages and "overlap" not in self.settings.disable_passes:
            step = interleave(step)
        step = communication.with_early_sends(step, self.settings, platform, self.gossip)
        return communication.streams_of(self.settings, platform).apply(step)

    def abstract_state(self) -> TrainState:
        """Returns the shapes, dtypes and shardings of `initial_state` without allocating it."""
        params = self.placement.abstract(self.model.params, self.state_specs.params)
        statistics = self.placement.abstract(self.objective.initial_statistics)
        shapes = self._lifted_init.eval_shape(params)
        opt_state = self.placement.abstract_stacked(shapes, self.state_specs.opt_state)
        step: Any = jax.ShapeDtypeStruct((), np.int32, sharding=self.placement.replicated)
        return TrainState(step, params, statistics, opt_state)

    @property
    def is_small(self) -> bool:
        """Whether the nodes are simulated, and their work is worth merging into fewer calls."""
        placement = self.placement
        if placement.mesh is not None or "step_loop" in placement.disable_passes:
            return False
        return weight_bytes(self.model, placement.n) <= self.small_bytes

    @property
    def small_bytes(self) -> int:
        """The size of the weights, or of one call's batches, up to which calls set the pace."""
        return sharing.SMALL_BYTES * (1 if self.placement.platform == "cpu" else 8)

    @property
    def batch_shapes(self) -> int:
        """The number of distinct batch shapes. Only translation datasets have more than one."""
        return len(self.batches)

    def abstract_batch(self, shape: int = 0) -> data.Batch:
        """Returns `ShapeDtypeStruct`s for a training batch.

        Batches may come in several shapes, and `shape` is the index of the one to describe.
        """
        return self.placement.abstract_batch(self.batches[shape])

    def step_batch(self, shape: int = 0) -> data.Batch:
        """Like `abstract_batch`, for what the step gets from `put_batch`."""
        batch = self.batches[shape]
        return self.placement.abstract_batch(self.shares.abstract(batch) if self.shares else batch)

    def put_batch(self, batch: data.Batch) -> data.Batch:
        """Moves the batches of `RunData.source_nodes` to the nodes that train on them."""
        dealt = self.shares.deal(batch, self.own_nodes) if self.shares else batch
        return self.placement.put_batch(dealt)

    def lower(self, phase: int, shape: int = 0) -> jax.stages.Lowered:
        """Lowers the jitted training step for the run's devices.

        `phase` is the number of a step, which selects how it communicates. `shape` is the index
        of the batch shape. Only translation datasets have more than one batch shape. Their shapes
        are numbered in order of sentence length.
        """
        batch = self.step_batch(shape)
        return self.train_step().lower(self.abstract_state(), batch, phase=phase)

    def lower_packed(self, phase: int, shape: int = 0) -> jax.stages.Lowered:
        """Like `lower`, for the program that training runs. See `TrainStep.pack`."""
        step = self.train_step()
        return step.lower(step.pack(self.abstract_state()), self.step_batch(shape), phase=phase)

    def lower_initialization(self) -> dict[str, jax.stages.Lowered]:
        """Lowers the jitted functions that create the initial training state.

        Returns {name: lowered function}. Weights that are already initialized only need copying to
        the devices. In that case, the only function is the optimizer's initializer.
        """
        model, placement, lowered = self.model, self.placement, {}
        if self.initializes_in_place:
            specs = self.state_specs.params
            lowered["parameters"] = params_initializer(model, placement, specs).lower()
            if jax.tree.leaves(model.frozen):
                lowered["frozen"] = frozen_initializer(model, placement, self.frozen_specs).lower()
        return lowered | {"optimizer": self._lifted_init.lower(self.abstract_state().params)}

    def with_frozen(self, frozen: PyTree) -> "Program":
        """Returns a copy that has `frozen` as its non-trainable parameters."""
        pure = self.model._replace(frozen=frozen)
        other = dataclasses.replace(self, objective=dataclasses.replace(self.objective, pure=pure))
        if "_jitted_steps" in vars(self):  # They take the frozen parameters as an argument.
            vars(other)["_jitted_steps"] = self._jitted_steps
        return other

    @property
    def executables(self) -> int:
        """The most versions of the training step that are compiled.

        Each batch shape needs its own version, and so may each communication pattern.
        """
        return len(set(self.phases)) * self.batch_shapes

    @property
    def first_steps(self) -> int:
        """The number of initial steps that may trigger compilation.

        They are not timed or profiled.
        """
        return max(len(self.phases), self.executables)

    @functools.cached_property
    def state_specs(self) -> TrainState:
        """The PartitionSpecs of one node's state over the "model" axis, as a prefix tree."""
        replicated: Any = REPLICATED
        if self.gossip.specs is None:
            return TrainState(*[replicated] * 4)
        shapes = state_shapes(self.tx, self.model.params, self.gossip)
        opt_state = sharding.state_specs(
            shapes, self.model.params, self.gossip.specs, self.model_shards
        )
        return TrainState(replicated, self.gossip.specs, replicated, opt_state)

    @functools.cached_property
    def optimizer_descriptions(self) -> dict[Any, Any]:
        """A memo for `identity.traces`, whose results do not depend on the seed."""
        return {} if self.template is None else self.template.optimizer_descriptions

    @functools.cached_property
    def _lifted_init(self) -> PhasedJit:
        if self.template is not None:
            return self.template._lifted_init
        shardings = self.placement.shardings(self.state_specs.opt_state)
        return self.placement.lift(self.tx.init, donate_argnums=(), out_shardings=shardings)


def nodes_of(placement: Placement, processes: Processes) -> tuple[int, ...]:
    """Returns the nodes that this process trains."""
    return placement.own if processes.node is None else (processes.node,)


def weight_bytes(model: Pure, n: int) -> int:
    """Returns the size of the weights of `n` nodes, which share the frozen ones."""
    return n * model.bytes + tree_bytes(model.frozen)
