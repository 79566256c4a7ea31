"""Computes many events of an asynchronous simulation in one call, which takes less time than many.

The order of the events does not depend on the models. The simulation therefore only adds them to a
buffer, in which a model or message is the index of a row in arrays that hold those of all workers.
"""

import abc
import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.config.communication import worker_options
from jaxdec.engines.asynchronous import build, replica, shared_data
from jaxdec.engines.asynchronous.replica import Snapshot
from jaxdec.engines.node import NodeModel, make_pure_gradient
from jaxdec.engines.simulator.ad_psgd import TimingOnlyReplica
from jaxdec.loop.device_data import DeviceData
from jaxdec.run import device_memory, execution
from jaxdec.run.logged_loss import Follow, is_followed
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import determinism, donation
from jaxdec.xla.simulation import small_programs

_STEPS = 10  # A call takes at most this many steps, so that Ctrl-C acts promptly.


def jit(
    play: Callable[..., Any], program: Program, update: jax.stages.Traced
) -> donation.CheckedJit:
    """Compiles a loop over `update`, which donates its first argument."""
    platform = program.placement.platform
    options = worker_options(program.settings, platform)
    return donation.CheckedJit(
        play, 0, compiler_options=small_programs.options_for(update, platform, options)
    )


def make(run: Run, start: TrainState, count: int) -> "ReplicaBuffer | None":
    """Returns a buffer for `count` replicas, unless the run executes single updates."""
    play, update, arguments = _player(run.program, start)
    if execution.choose(run.program, run.data, update, *arguments).steps != "tape":
        return None
    traced = update.trace(arguments[0], run.program.batches[0], *arguments[1:])
    return ReplicaBuffer(
        run, start, count, jit(functools.partial(play, traced.out_info[1]), run.program, traced)
    )


def reserved_bytes() -> float:
    """Returns the memory that data on the device leaves to a simulation, which is not measured."""
    return 0.75 * device_memory.free()


def _reader(run: Run) -> Callable[[np.ndarray, np.ndarray], PyTree]:
    """Returns a function `(workers, numbers)` that stacks these batches on host or device."""
    take = DeviceData().train(run, reserved_bytes)
    if take is None or (split := run.data.resident) is None:
        return shared_data.table_reader(run.data)
    source, place = shared_data.all_batches(run.data)
    return lambda workers, numbers: take(source.draws(*place(workers, numbers), split.draw))


class EventBuffer(abc.ABC):
    """The updates that have yet to be computed.

    Each is `width` integers, of which the first two are a worker and the number of its gradient.
    """

    def __init__(self, run: Run, width: int):
        self._read, self._width = _reader(run), width
        self._frozen = jax.device_put(run.program.model.frozen)
        fitting = run.program.small_bytes // max(1, tree_bytes(run.program.batches[0]))
        self._capacity = max(2, min(fitting, _STEPS * run.settings.nodes))
        self._updates: list[tuple[int, ...]] = []
        self._metrics: list[dict[str, float]] = []

    @abc.abstractmethod
    def flush(self) -> None:
        """Computes the buffered events, and fills in the metrics of their gradients."""

    @abc.abstractmethod
    def state(self) -> TrainState:
        """Returns a copy of the current state of all workers."""

    @abc.abstractmethod
    def follow(self, follow: Follow, loss: float) -> None:
        """Gives all workers' schedules a logged loss. The buffer must have been flushed."""

    def add_update(self, metrics: dict[str, float], *event: int) -> None:
        """Adds a gradient and its update."""
        self._updates.append(event)
        self._metrics.append(metrics)
        if len(self._updates) == self._capacity:
            self.flush()

    def _inputs(self) -> tuple[PyTree, PyTree, np.ndarray, int]:
        """Returns the frozen weights, the batches, the padded updates, and their number."""
        count, updates = len(self._updates), _padded(self._updates, self._capacity + 1, self._width)
        workers, numbers = updates[: max(count, 1), :2].T.astype(int)
        batches = self._read(*(np.resize(x, self._capacity) for x in (workers, numbers)))
        return self._frozen, batches, updates, count

    def _fill_in(self, found: PyTree) -> None:
        """Gives the buffered updates their metrics, and removes them from the buffer."""
        for name, values in jax.device_get(found).items():
            for metrics, value in zip(self._metrics, values.tolist(), strict=False):
                metrics[name] = value
        self._updates, self._metrics = [], []


class ReplicaBuffer(EventBuffer):
    """The models of AD-PSGD or a parameter server, and the events that have yet to change them.

    Args:
      run: What the workers train.
      start: Their initial state, which stays intact.
      count: The number of replicas: one for each worker, or only the parameter server's.
      play: The function from `_player`.

    Attributes:
      replicas: The placeholders for the workers' models, which the simulation reads and changes.
    """

    def __init__(self, run: Run, start: TrainState, count: int, play: Callable[..., Any]):
        super().__init__(run, 9)
        # A replica has its current model, the one that it has sent, and one for each reader.
        each, first = 2 + run.settings.nodes // count, int(start.step)
        self.replicas = [_BufferedReplica(self, i, each, first) for i in range(count)]
        self._state = _with_rows(start, np.arange(count).repeat(each), np.arange(count))
        self._play = play
        self._averages: list[tuple[int, ...]] = []

    def gradient(self, worker: int, model: NodeModel, number: int) -> tuple[PyTree, PyTree, PyTree]:
        """Stands in for a gradient. Its metrics are empty until `flush`."""
        metrics: dict[str, float] = {}
        return metrics, (metrics, worker, number), ()

    def add_update(self, metrics: dict[str, float], *event: int) -> None:
        """Adds a gradient and its update. `_player` describes the event."""
        super().add_update(metrics, *event, len(self._averages))

    def add_average(self, *event: int) -> None:
        """Adds one worker's half of an exchange. `_player` describes the event."""
        self._averages.append(event)
        if len(self._averages) == 2 * self._capacity:
            self.flush()

    def flush(self) -> None:
        if not (self._updates or self._averages):
            return
        frozen, batches, updates, count = self._inputs()
        updates[count, -1] = len(self._averages)
        averages, self._averages = _padded(self._averages, 2 * self._capacity, 5), []
        self._state, found = self._play(self._state, frozen, batches, updates, averages, count)
        self._fill_in(found)

    def follow(self, follow: Follow, loss: float) -> None:
        self._state = dataclasses.replace(
            self._state, opt_state=follow(self._state.opt_state, loss)
        )

    def state(self) -> TrainState:
        self.flush()
        rows = np.array([each.current for each in self.replicas])
        return _with_rows(self._state, rows, np.arange(len(rows)))


class _BufferedReplica(TimingOnlyReplica):
    """A replica whose models are `rows` rows of a buffer. They are read and sent without a copy."""

    def __init__(self, buffer: ReplicaBuffer, index: int, rows: int, gradients: int):
        super().__init__()
        self._buffer, self._index, self._gradients = buffer, index, gradients
        self._own = frozenset(range(rows * index, rows * (index + 1)))
        self._reads: dict[int, int] = {}  # The row of each gradient that is being computed.
        self.current = self._sent = rows * index

    def read(self, number: int) -> NodeModel:
        self._reads[number] = self.current
        return self._model

    def apply(self, grads: PyTree, statistics: PyTree, number: int, step: int = 0) -> None:
        rows = self._reads.pop(number), *self._moved()
        self._buffer.add_update(*grads, step, self._gradients, self._index, *rows)
        self._gradients += 1

    def snapshot(self, exchange: int) -> Snapshot:
        self._sent = self.current
        return Snapshot(self._sent, 0)

    def average(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        self._buffer.add_average(exchange, own.params, other, *self._moved())

    def _moved(self) -> tuple[int, int]:
        """Moves the current model to a row that is not in use. Returns its old and its new row."""
        old, self.current = self.current, min(self._own - {self._sent, *self._reads.values()})
        return old, self.current


def _player(
    program: Program, start: TrainState
) -> tuple[Callable[..., Any], jax.stages.Wrapped, tuple[Any, ...]]:
    """Returns a function that computes the events of a buffer as a `Replica` would.

    It takes the shapes of an update's metrics first. The other results are one update, and the
    shapes of its arguments except the batch.

    An update is (worker, number of its gradient, step, number of the replica's update, replica, row
    that was read, old row, new row, number of earlier averages). An average is (exchange, row that
    was sent, row that was received, old row, new row).
    """
    settings, shared = program.settings, program.settings.shared_state
    gradient, pairing = make_pure_gradient(program), build.pairwise_average(settings)
    update = build.make_update_fn(program, is_nested=True, follows_loss=is_followed(program))

    @determinism.jit
    def applied(models: Any, batch: PyTree, frozen: PyTree, event: jax.Array) -> Any:
        (read, model), (worker, number, step, count) = models, event[:4]
        metrics, grads, statistics = gradient(*read, frozen, batch, worker, number)
        changes = grads, read[1], statistics
        return replica.apply_gradient(update, shared, model, *changes, step, count), metrics

    def average(events: jax.Array, i: jax.Array, rows: Any) -> Any:
        exchange, own, other, old, new = events[i]
        every = replica.averaged_part(rows[0], rows[1], shared)
        held, theirs = take(every, own), take(every, other)
        sent, received = (pairing.message(each, exchange) for each in (held, theirs))
        params, statistics = take(rows, old)
        model, snapshot = NodeModel(params, (), statistics), Snapshot(sent, 0, held)
        model = replica.finish_exchange(
            pairing, shared, model, snapshot, received, has_changed=True
        )
        return put(rows, new, (model.params, model.statistics))

    def play(
        shapes: Any, state: Any, frozen: Any, batches: Any, updates: Any, averages: Any, count: Any
    ) -> Any:
        def prepared(i: Any, done: Any, rows: Any, opt_states: PyTree) -> Any:
            """Computes the averages that precede update `i`, and reads the models for it."""
            *_, owner, read, old, _, earlier = updates[i]
            rows = lax.fori_loop(done, earlier, functools.partial(average, averages), rows)
            params, statistics = take(rows, old)
            model = NodeModel(params, take(opt_states, owner), statistics)
            return rows, opt_states, (take(rows, read), model)

        # XLA would copy the arrays of all workers if an iteration read them before it wrote them.
        def body(i: jax.Array, carry: Any) -> Any:
            (rows, opt_states, models), found = carry
            *_, owner, _, _, new, done = updates[i]
            model, metrics = applied(models, take(batches, i), frozen, updates[i])
            rows = put(rows, new, (model.params, model.statistics))
            opt_states = put(opt_states, owner, model.opt_state)
            return prepared(i + 1, done, rows, opt_states), put(found, i, metrics)

        found = jax.tree.map(lambda x: jnp.zeros(len(updates), x.dtype), shapes)
        first = prepared(0, np.int32(0), (state.params, state.statistics), state.opt_state)
        ((params, statistics), opt_states, _), found = lax.fori_loop(0, count, body, (first, found))
        return TrainState(state.step, params, statistics, opt_states), found

    one = jax.eval_shape(take, NodeModel(start.params, start.opt_state, start.statistics), 0)
    event = jax.ShapeDtypeStruct((9,), np.int32)
    return play, applied, (((one.params, one.statistics), one), program.model.frozen, event)


@determinism.jit
def _with_rows(state: TrainState, rows: jax.Array, owners: jax.Array) -> TrainState:
    """Copies some `rows` of the parameters and statistics, and the optimizer states of `owners`."""
    params, statistics = jax.tree.map(lambda x: x[rows], (state.params, state.statistics))
    opt_state = jax.tree.map(lambda x: x[owners], state.opt_state)
    return TrainState(jnp.int32(0), params, statistics, opt_state)


def _padded(events: list[tuple[int, ...]], length: int, width: int) -> np.ndarray:
    array = np.zeros((length, width), np.int32)
    array[: len(events)] = np.reshape(events, (-1, width))
    return array


def take(tree: PyTree, row: jax.Array | int) -> PyTree:
    """Returns a row of each array."""
    return jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, row, keepdims=False), tree)


def put(tree: PyTree, row: jax.Array, new: PyTree) -> PyTree:
    """Replaces a row of each array."""
    return jax.tree.map(lambda x, y: lax.dynamic_update_index_in_dim(x, y, row, 0), tree, new)
