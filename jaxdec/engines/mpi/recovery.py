"""Continues a synchronous MPI run on the surviving processes when others die (`elastic=True`).

The survivors may be at different steps when a process dies. Each therefore keeps recent copies of
its training state in host memory, so that all can roll back to the same recent step.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence

from jaxdec.config import elastic
from jaxdec.config.settings import Settings, resolve
from jaxdec.data.sources import UserData
from jaxdec.distributed.world import World
from jaxdec.engines.mpi.processes import MpiProcesses
from jaxdec.errors import ConfigError, PeerLostError, print_warning
from jaxdec.loop.data_order import DataOrder, DataPosition
from jaxdec.loop.reporting import scoring
from jaxdec.loop.reporting.callback_runner import CallbackRunner
from jaxdec.loop.reporting.metrics import RunLog
from jaxdec.loop.run_context import RunContext
from jaxdec.run.run import Run
from jaxdec.workdir.state import TrainState


@dataclasses.dataclass
class Snapshots:
    """Recent copies of this process's training state, to roll back to if another process dies.

    Attributes:
      states: The copies in host memory, keyed by step.
      lost: The number of processes that have died.
      survivors: The rank that each surviving process had at the start of the run.
      bytes_sent: Returns the bytes that a node of the latest attempt had sent after a given step.
      position: Returns how much of the data that attempt had used after a given step.
    """

    states: dict[int, TrainState] = dataclasses.field(default_factory=dict)
    lost: int = 0
    _log: RunLog | None = None
    _callbacks: CallbackRunner | None = None
    survivors: Sequence[int] = ()
    bytes_sent: Callable[[int], float | None] = lambda step: None
    position: Callable[[int], DataPosition | None] = lambda step: None

    def attach(self, context: RunContext) -> RunContext:
        """Returns the context of an attempt whose training loop keeps its copies here."""
        run, offset = context.run, context.bytes_offset
        self.bytes_sent = lambda step: run.traffic.bytes_until(step) + offset
        self.position = DataOrder(run.data, int(context.state.step), context.position).position
        if context.folder is None:
            self.carry_over(int(context.state.step), context.log, context.callbacks)
            callbacks = context.callbacks
            if callbacks and "nodes" in scoring.fields(run.program, run.data):
                context.log.history = scoring.mark_outdated(context.log.history)
                callbacks.rescore_best(lambda _: callbacks.best)
        return dataclasses.replace(context, snapshots=self)

    def carry_over(self, step: int, log: RunLog, callbacks: CallbackRunner | None) -> None:
        """Preserves the metrics and the best model when training restarts after a process died.

        `log` and `callbacks` belong to the restarted run. `log` receives the previous attempt's
        metrics up to `step`, and `callbacks` receives that attempt's best model. This is only
        needed if there is no workdir to read them from.
        """
        if self._log is not None:
            log.history = [record for record in self._log.history if record["step"] <= step]
        if self._callbacks is not None and callbacks is not None:
            callbacks.best = self._callbacks.best
        self._log, self._callbacks = log, callbacks

    def confirm(self, step: int) -> None:
        """Records that all processes have reached `step`, and frees unneeded copies of the state.

        The newest copy at or before `step` is kept, to roll back to if a process dies. Copies older
        than that one are freed.
        """
        for earlier in [at for at in sorted(self.states) if at <= step][:-1]:
            del self.states[earlier]


def obstacle(settings: Settings, world: World) -> str | None:
    """Explains why a run could not continue if one worker died, or returns None if it could."""
    if not world.survives_failures:
        return "mpirun was started without --with-ft ulfm"
    nodes = world.size - 1
    try:
        resolve(elastic.with_nodes(settings.config, nodes))
    except ConfigError as error:
        return f"the topology does not exist for {nodes} nodes ({error})"
    return None


def for_survivors(run: Run, snapshots: Snapshots) -> Run:
    """Rebuilds a run for the surviving processes, which take over the data of the dead ones."""
    user_data = None
    if isinstance(run.data.dataset, UserData):
        user_data = run.data.dataset.shared_among(snapshots.survivors, run.settings.nodes)
    assert isinstance(run.processes, MpiProcesses)
    processes = MpiProcesses(run.processes.world)
    rebuild = functools.partial(run.rebuild, user_data=user_data, processes=processes)
    if not run.data.has_random_access:  # Iterators keep the batch size that the run began with.
        return rebuild(elastic.fit_to_job(run.config, processes))
    return elastic.build_for_job(run.config, processes, rebuild)


def train_with_survivors[T](world: World, train: Callable[[Snapshots], T]) -> T:
    """Calls `train` until it completes without a process dying, and returns its result.

    Between two calls, `world` shrinks to the survivors. `train` receives a `Snapshots` object, and
    must resume from the training state in that object, if it holds one.

    Raises:
      PeerLostError: A process is unreachable but not known to be dead.
    """
    snapshots, size, first_rank = Snapshots(), world.size, world.rank
    while True:
        try:
            snapshots.survivors = world.all_gather(first_rank)
            # The oldest snapshot of each process is one that all have taken and reported.
            oldest = world.all_gather(min(snapshots.states, default=-1))
            step = max(oldest) if min(oldest) >= 0 else None
            snapshots.states = {at: x for at, x in snapshots.states.items() if at == step}
            result = train(snapshots)
            world.barrier()  # Waiting in `shrink` would keep a core busy.
        except PeerLostError:
            if not world.can_shrink():
                raise
        # Also after a success, because another process may have noticed a death at the very end.
        if not world.shrink():
            return result
        snapshots.lost = size - world.size
        if world.rank == 0:
            print_warning(f"{snapshots.lost} of {size} workers died; continuing with {world.size}")
