"""Computes many events of an asynchronous simulation in one call, which takes less time than many.

The order of the events does not depend on the models. The simulation therefore only notes them on a
tape, on which a model is the index of a row in arrays that hold the models of all workers.
"""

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
from jaxdec.engines.node import Model, make_pure_gradient
from jaxdec.engines.simulator.ad_psgd import TimingOnlyReplica
from jaxdec.loop.step_loop import CALL_BYTES
from jaxdec.run.program import Program, weight_bytes
from jaxdec.run.run import Run
from jaxdec.workdir.state import TrainState
from jaxdec.xla import donation, small_programs
from jaxdec.xla.jaxprs import has_convolution

MAX_BYTES = 2**28  # The weights of all workers, of which a tape holds up to three copies.
_STEPS = 10  # A call takes at most this many steps, so that Ctrl-C acts promptly.


def make(run: Run, start: TrainState, count: int) -> "Tape | None":
    """Returns a tape if the models fit on it, the data are arrays, and a loop is faster."""
    settings, program = run.settings, run.program
    fits = weight_bytes(program.model, settings.nodes) <= MAX_BYTES and settings.mesh.data == 1
    if not (fits and run.data.reads_table) or "step_loop" in settings.disable_passes:
        return None
    play, equations = _player(program, start)
    if program.placement.platform == "cpu" and has_convolution(equations):
        return None  # They can take ten times as long inside a loop.
    return Tape(run, start, count, play)


class Tape:
    """The models of all workers, and the events that have yet to change them.

    Args:
      run: What the workers train.
      start: Their initial state, which stays intact.
      count: The number of replicas: one for each worker, or only the parameter server's.
      play: The function from `_player`.

    Attributes:
      replicas: The stand-ins for the workers' models, which the simulation reads and changes.
    """

    def __init__(self, run: Run, start: TrainState, count: int, play: Callable[..., Any]):
        program, n = run.program, run.settings.nodes
        # A replica has its current model, the one that it has sent, and one for each reader.
        each, first = 2 + n // count, int(start.step)
        self.replicas = [_Rows(self, i, each, first) for i in range(count)]
        self._read = shared_data.table_reader(run.data)
        self._frozen = jax.device_put(program.model.frozen)
        self._state = _with_rows(start, np.arange(count).repeat(each), np.arange(count))
        self._play = play
        fitting = CALL_BYTES // max(1, tree_bytes(program.batches[0]))
        self._capacity = max(2, min(fitting, _STEPS * n))
        self._updates: list[tuple[int, ...]] = []
        self._averages: list[tuple[int, ...]] = []
        self._metrics: list[dict[str, float]] = []

    def gradient(self, worker: int, model: Model, number: int) -> tuple[PyTree, PyTree, PyTree]:
        """Stands in for a gradient. Its metrics are empty until `play`."""
        metrics: dict[str, float] = {}
        return metrics, (metrics, worker, number), ()

    def note_update(self, metrics: dict[str, float], *event: int) -> None:
        """Notes a gradient and its update. `_player` describes the event."""
        self._updates.append((*event, len(self._averages)))
        self._metrics.append(metrics)
        if len(self._updates) == self._capacity:
            self.play()

    def note_average(self, *event: int) -> None:
        """Notes one worker's half of an exchange. `_player` describes the event."""
        self._averages.append(event)
        if len(self._averages) == 2 * self._capacity:
            self.play()

    def play(self) -> None:
        """Computes the noted events, and fills in the metrics of their gradients."""
        count = len(self._updates)
        if not (count or self._averages):
            return
        updates = _padded(self._updates, self._capacity + 1, 9)
        updates[count, -1] = len(self._averages)
        workers, numbers = updates[: max(count, 1), :2].T.astype(int)
        batches = self._read(*(np.resize(x, self._capacity) for x in (workers, numbers)))
        averages = _padded(self._averages, 2 * self._capacity, 5)
        self._state, found = self._play(
            self._state, self._frozen, batches, updates, averages, count
        )
        for name, values in jax.device_get(found).items():
            for metrics, value in zip(self._metrics, values.tolist(), strict=False):
                metrics[name] = value
        self._updates, self._averages, self._metrics = [], [], []

    def state(self) -> TrainState:
        """Returns a copy of the current state of all workers."""
        self.play()
        rows = np.array([each.current for each in self.replicas])
        return _with_rows(self._state, rows, np.arange(len(rows)))


class _Rows(TimingOnlyReplica):
    """A replica whose models are `rows` rows of a tape. They are read and sent without a copy."""

    def __init__(self, tape: Tape, index: int, rows: int, gradients: int):
        super().__init__()
        self._tape, self._index, self._gradients = tape, index, gradients
        self._own = frozenset(range(rows * index, rows * (index + 1)))
        self._reads: dict[int, int] = {}  # The row of each gradient that is being computed.
        self.current = self._sent = rows * index

    def read(self, number: int) -> Model:
        self._reads[number] = self.current
        return self._model

    def apply(self, grads: PyTree, statistics: PyTree, number: int, step: int = 0) -> None:
        rows = self._reads.pop(number), *self._moved()
        self._tape.note_update(*grads, step, self._gradients, self._index, *rows)
        self._gradients += 1

    def snapshot(self, exchange: int) -> Snapshot:
        self._sent = self.current
        return Snapshot(self._sent, 0)

    def average(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        self._tape.note_average(exchange, own.params, other, *self._moved())

    def _moved(self) -> tuple[int, int]:
        """Moves the current model to a row that is not in use. Returns its old and its new row."""
        old, self.current = self.current, min(self._own - {self._sent, *self._reads.values()})
        return old, self.current


def _player(program: Program, start: TrainState) -> tuple[Callable[..., Any], list[Any]]:
    """Returns a jitted function that computes the events of a tape as a `Replica` would.

    The second result is the equations of one update.

    An update is (worker, number of its gradient, step, number of the replica's update, replica, row
    that was read, old row, new row, number of earlier averages). An average is (exchange, row that
    was sent, row that was received, old row, new row).
    """
    settings, shared = program.settings, program.settings.shared_state
    gradient, pairing = make_pure_gradient(program), build.pairwise_average(settings)
    update = build.make_update_fn(program, is_nested=True)

    @jax.jit
    def applied(read: Any, model: Model, frozen: PyTree, batch: PyTree, event: jax.Array) -> Any:
        worker, number, step, count = event[:4]
        metrics, grads, statistics = gradient(*read, frozen, batch, worker, number)
        changes = grads, read[1], statistics
        return replica.updated(update, shared, model, *changes, step, count), metrics

    def average(events: jax.Array, i: jax.Array, rows: Any) -> Any:
        exchange, own, other, old, new = events[i]
        every = replica.exchanged(rows[0], rows[1], shared)
        held, theirs = _take(every, own), _take(every, other)
        sent, received = (pairing.message(each, exchange) for each in (held, theirs))
        params, statistics = _take(rows, old)
        model, snapshot = Model(params, (), statistics), Snapshot(sent, 0, held)
        model = replica.averaged(pairing, shared, model, snapshot, received, has_changed=True)
        return _put(rows, new, (model.params, model.statistics))

    def play(state: Any, frozen: Any, batches: Any, updates: Any, averages: Any, count: Any) -> Any:
        def prepared(i: Any, done: Any, rows: Any, opt_states: PyTree) -> Any:
            """Computes the averages that precede update `i`, and reads the models for it."""
            *_, owner, read, old, _, earlier = updates[i]
            rows = lax.fori_loop(done, earlier, functools.partial(average, averages), rows)
            params, statistics = _take(rows, old)
            model = Model(params, _take(opt_states, owner), statistics)
            return rows, opt_states, (_take(rows, read), model)

        # XLA would copy the arrays of all workers if an iteration read them before it wrote them.
        def body(i: jax.Array, carry: Any) -> Any:
            (rows, opt_states, models), found = carry
            *_, owner, _, _, new, done = updates[i]
            model, metrics = applied(*models, frozen, _take(batches, i), updates[i])
            rows = _put(rows, new, (model.params, model.statistics))
            opt_states = _put(opt_states, owner, model.opt_state)
            return prepared(i + 1, done, rows, opt_states), _put(found, i, metrics)

        found = jax.tree.map(lambda x: jnp.zeros(len(updates), x.dtype), traced.out_info[1])
        first = prepared(0, np.int32(0), (state.params, state.statistics), state.opt_state)
        ((params, statistics), opt_states, _), found = lax.fori_loop(0, count, body, (first, found))
        return TrainState(state.step, params, statistics, opt_states), found

    one = jax.eval_shape(_take, Model(start.params, start.opt_state, start.statistics), 0)
    event = jax.ShapeDtypeStruct((9,), np.int32)
    inputs = program.model.frozen, program.batches[0], event
    traced = applied.trace((one.params, one.statistics), one, *inputs)
    platform = program.placement.platform
    options = small_programs.options_for(traced, platform, worker_options(settings, platform))
    return donation.Jit(play, donate_argnums=0, compiler_options=options), traced.jaxpr.eqns


@jax.jit
def _with_rows(state: TrainState, rows: jax.Array, owners: jax.Array) -> TrainState:
    """Copies some `rows` of the parameters and statistics, and the optimizer states of `owners`."""
    params, statistics = jax.tree.map(lambda x: x[rows], (state.params, state.statistics))
    opt_state = jax.tree.map(lambda x: x[owners], state.opt_state)
    return TrainState(jnp.int32(0), params, statistics, opt_state)


def _padded(events: list[tuple[int, ...]], length: int, width: int) -> np.ndarray:
    array = np.zeros((length, width), np.int32)
    array[: len(events)] = np.reshape(events, (-1, width))
    return array


def _take(tree: PyTree, row: jax.Array) -> PyTree:
    return jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, row, keepdims=False), tree)


def _put(tree: PyTree, row: jax.Array, new: PyTree) -> PyTree:
    return jax.tree.map(lambda x, y: lax.dynamic_update_index_in_dim(x, y, row, 0), tree, new)
