"""A node's training step on the host (MPI) engine, in two implementations.

`BucketedNode` updates and sends one group of parameters at a time. `StagedNode` runs any step by
splitting it at its collectives.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.contrib.host_engine import steps
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.contrib.host_engine.rounds import NeighbourTable
from jaxdec.contrib.host_engine.stages import AXIS, StagedProgram
from jaxdec.distributed.placement import REPLICATED
from jaxdec.engines.node import NodeModel, make_gradient_fn
from jaxdec.run.node_step import make_node_step, shared_key
from jaxdec.run.program import Program
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.workdir.state import TrainState


class BucketedNode:
    """Trains a node by updating and sending one bucket (group of parameters) at a time.

    Each bucket is sent as soon as it is updated, which keeps the network busy between steps.

    The node must have a single device. The algorithm must be a built-in one that updates each
    parameter array independently of the others.

    Attributes:
      rounds: The neighbours that this node sends to and receives from at each step.
      like: For each bucket, an array with the shape and dtype of the data to receive.
    """

    def __init__(self, program: Program, rank: int, model: NodeModel):
        self._stepper, self.rounds = steps.stepper(program, rank, model.params, model.opt_state)
        self._gradient = functools.partial(make_gradient_fn(program), rank)
        self._statistics, self.like = model.statistics, self._stepper.like

    @property
    def wire_share(self) -> float:
        """The bytes sent, as a fraction of the bytes before compression."""
        return self._stepper.wire_share

    def model(self) -> NodeModel:
        """Returns the current model. The next step may reuse the memory of its arrays."""
        return NodeModel(self._stepper.params, self._stepper.opt_state, self._statistics)

    def begin(self, exchange: BackgroundExchange, step: int) -> None:
        """Prepares to train from `step` on, and starts any transfers that this step needs.

        `exchange` is the background thread that sends and receives arrays over MPI.
        """
        self._stepper.begin(exchange, step)

    def step(self, step: int, batch: data.Batch) -> dict[str, jax.Array]:
        """Trains on one batch, and returns the metrics."""
        model = NodeModel(self._stepper.params, None, self._statistics)
        metrics, grads, self._statistics = self._gradient(model, batch, step)
        del model
        self._stepper.take(step, grads, metrics.get(WEIGHT, 1.0))
        return {f"train/{name}_nodes": x for name, x in metrics.items()}


class StagedNode:
    """Trains a node by splitting its step into compiled stages, with MPI collectives in between.

    It runs the same step function as the spmd engine, and has the same methods as `BucketedNode`.

    Unlike `BucketedNode`, this class works for any optimizer and any number of devices. With
    `config.outer.delay`, nodes keep training for some steps while their models are being
    synchronized, and a background thread does that communication.
    """

    like: tuple[np.ndarray, ...] = ()
    wire_share = 1.0

    def __init__(self, program: Program, rank: int, model: NodeModel):
        self._program, self.rounds = program, NeighbourTable(program.topology, rank)
        # Whole arrays are sent, so gossip does not have to know how they are sharded.
        self._gossip = dataclasses.replace(program.gossip, specs=None)
        mesh = program.placement.mesh
        self._mesh = None if mesh is None else Mesh(mesh.devices[0], mesh.axis_names[1:])
        self._placement = dataclasses.replace(program.placement, mesh=self._mesh)
        state = TrainState(jnp.int32(0), model.params, model.statistics, model.opt_state)
        self._specs = jax.tree.broadcast(program.state_specs, state)
        self._state = self._placement.replicate(state, self._specs)
        self._frozen = self._placement.replicate(program.model.frozen, program.frozen_specs)
        self._staged: dict[Hashable, tuple[StagedProgram, Any]] = {}
        sync = program.settings.sync
        self._delayed = sync if sync is not None and sync.delay else None
        self._threads = ThreadPoolExecutor(1 if sync is None else sync.fragments)
        self._pending: dict[int, Future[PyTree]] = {}  # By the step that applies the result.

    def model(self) -> NodeModel:
        if self._mesh is not None:  # An evaluation must not use the devices at the same time.
            wait(self._pending.values())
        return NodeModel(self._state.params, self._state.opt_state, self._state.statistics)

    def begin(self, exchange: BackgroundExchange, step: int) -> None:
        self._exchange = exchange
        counter = self._placement.replicate(np.int32(step), REPLICATED)
        self._state = dataclasses.replace(self._state, step=counter)
        if self._delayed is not None:  # The state has the inputs of the exchanges in progress.
            for earlier in range(step - self._delayed.delay, step):
                self._start_exchange(earlier)

    def step(self, step: int, batch: data.Batch) -> dict[str, jax.Array]:
        phase = self._program.phases[step % len(self._program.phases)]
        batch = self._placement.replicate(batch, self._placement.row_specs(batch))
        exchanged = self._pending.pop(step).result() if step in self._pending else None
        key = phase, *(x.shape for x in jax.tree.leaves(batch))
        node_step = functools.partial(self._node_step, phase)
        self._state, metrics = self._call(
            key, 0, node_step, self._state, batch, self._frozen, exchanged
        )
        self._start_exchange(step)
        return metrics

    def _node_step(
        self, phase: int, state: TrainState, batch: data.Batch, frozen: PyTree, exchanged: PyTree
    ) -> tuple[TrainState, dict[str, jax.Array]]:
        program, tx = self._program, self._program.algorithm(self._gossip)
        if exchanged is not None:
            tx = tx._replace(update=functools.partial(tx.update, exchanged=exchanged))
        node_step = make_node_step(
            program.mesh_objective,
            tx,
            accumulate=program.settings.accumulate,
            seed=program.settings.seed,
            extra_args=program.algorithm.extra_args,
        )
        new, metrics = node_step(state, batch, frozen, phase=phase)

        def constrain(old: jax.Array, x: jax.Array, spec: jax.P) -> jax.Array:
            # Unchanged arrays must not be donated, because a background exchange may read them.
            return x if x is old else jax.lax.with_sharding_constraint(x, spec)

        if self._mesh is not None:
            new = jax.tree.map(constrain, state, new, self._specs)
        return new, metrics

    def _start_exchange(self, step: int) -> None:
        """Starts synchronizing the nodes' models in the background, if that is due after `step`.

        This is for runs that synchronize only every `config.local_steps` steps, and keep training
        for `config.outer.delay` steps before they apply the result.
        """
        settings = self._program.settings
        if self._delayed is None or (sync := self._delayed.started(step)) is None:
            return
        if (applied := step + self._delayed.delay) >= settings.steps:
            return
        fragment = self._state.opt_state.fragments[sync.fragment]
        if sync.round < 0:  # The first period ignores this value.
            self._pending[applied] = self._threads.submit(
                jax.tree.map, jnp.copy, (fragment.anchor, fragment)
            )
            return
        round_ = self._delayed.round_at(self._program.phases[applied % len(self._program.phases)])

        def exchange(_: None, fragment: Any, step: jax.Array) -> PyTree:
            key = shared_key(settings.seed, step, settings.nodes)
            local = self._program.algorithm.local_steps(self._gossip)
            return local.exchange(fragment, round_, key, step=step)

        self._pending[applied] = self._threads.submit(
            self._call, round_, sync.fragment + 1, exchange, None, fragment, np.int32(applied)
        )

    def _call(self, key: Hashable, lane: int, f: Callable[..., Any], *args: PyTree) -> Any:
        """Calls `f(*args)` for this node, and performs the collectives in `f` over MPI.

        The traced program is cached under `key`, and may donate `args[0]`. Calls that run at the
        same time need different `lane` numbers, which keep their MPI messages apart.
        """
        with contextlib.nullcontext() if self._mesh is None else jax.set_mesh(self._mesh):
            if (key, lane) not in self._staged:
                axes = [(AXIS, self._program.settings.nodes)]
                jaxpr, shapes = jax.make_jaxpr(f, axis_env=axes, return_shape=True)(*args)
                donated, options = len(jax.tree.leaves(args[0])), self._placement.compiler_options
                staged = StagedProgram(jaxpr, self._exchange, donated, lane, options)
                self._staged[key, lane] = staged, jax.tree.structure(shapes)
            staged, structure = self._staged[key, lane]
            return structure.unflatten(staged(*jax.tree.leaves(args)))


Node = BucketedNode | StagedNode
