"""Times training steps and MPI transfers with `engine="host"`, where each process is a node."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import jax
import numpy as np

from jaxdec.contrib.host_engine.buckets import BYTES
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.contrib.host_engine.rounds import NeighbourTable
from jaxdec.contrib.host_engine.steps import stepper
from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous import build
from jaxdec.engines.node import NodeModel, make_gradient_fn
from jaxdec.loop.run_context import no_gc_of_existing_objects
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.topology import Topology


class Steps(NamedTuple):
    """A breakdown of one process's step times. Each array has one entry per step, in seconds.

    Attributes:
      compute: the time spent computing gradients.
      update: the time spent updating parameters and packing messages.
      wait: the time spent waiting for messages.
    """

    compute: np.ndarray
    update: np.ndarray
    wait: np.ndarray


class _Stopwatch(BackgroundExchange):
    """A `BackgroundExchange` that adds up the time spent waiting."""

    def __init__(
        self, world: World, rounds: NeighbourTable, like: Sequence[np.ndarray], steps: int
    ):
        super().__init__(world, rounds, like, steps)
        self.waited = 0.0
        self._started: list[Future[list[np.ndarray]]] = []

    def start(self, step: int, number: int, message: np.ndarray) -> "Future[list[np.ndarray]]":
        self._started.append(super().start(step, number, message))
        return self._started[-1]

    def get[T](self, arrived: "Future[T]") -> T:
        began = time.perf_counter()
        found = super().get(arrived)
        self.waited += time.perf_counter() - began
        return found

    def settle(self) -> None:
        """Waits until all parameter transfers that were started have finished."""
        while self._started:
            self.get(self._started.pop())


class HostStepTimer:
    """Times training steps of `engine="host"` on one fixed batch, without writing any output.

    Args:
      world: the MPI processes.
      program: the program to measure.
      run_data: its data.
    """

    def __init__(self, world: World, program: Program, run_data: RunData):
        self._world, self._program, self._me = world, program, world.rank
        params = program.model.params
        opt_state = program.tx.init(params)
        self._stepper, self._rounds = stepper(program, self._me, params, opt_state)
        self._gradient, self._batch = make_gradient_fn(program), build.first_batch(run_data)

    def time_steps(
        self,
        warm: int,
        least: Callable[[int], float] = lambda step: 0.0,
        overlaps: bool = True,
    ) -> Steps:
        """Runs and times `config.steps` training steps. All processes must call this method.

        Args:
          warm: the number of warm-up steps to leave out of the result.
          least: a function from the step number to a minimum gradient time in seconds. If the
            gradient is ready sooner, the process sleeps until that time has passed. This emulates
            waiting for an accelerator.
          overlaps: if False, each gradient computation starts only after all messages have arrived.
        """
        total, own = self._program.settings.steps, self._stepper
        seconds = np.zeros((total, 3))
        exchange = _Stopwatch(self._world, self._rounds, own.like, total)
        with exchange, no_gc_of_existing_objects():
            own.begin(exchange, 0)
            for step in range(total):
                if step == 2:  # synchronize once compilation is over
                    exchange.world.barrier()
                exchange.waited = 0.0
                if not overlaps:
                    exchange.settle()
                began, before = time.perf_counter(), exchange.waited
                model = NodeModel(own.params, None, self._program.model.statistics)
                grads = self._gradient(self._me, model, self._batch, step)[1]
                jax.block_until_ready(grads)
                time.sleep(max(0.0, began + least(step) - time.perf_counter()))
                computed = time.perf_counter()
                own.take(step, grads)
                jax.block_until_ready(own.params)
                stepped = time.perf_counter() - computed - (exchange.waited - before)
                seconds[step] = computed - began, stepped, exchange.waited
            exchange.world.barrier()  # others may still receive
        return Steps(*seconds[warm:].T)


def time_messages(world: World, graph: Topology, size: int, repeats: int) -> np.ndarray:
    """Times sending a model to the neighbours, and returns this process's seconds per repetition.

    Args:
      world: the MPI processes.
      graph: the topology over the processes. Global-average rounds use an all-reduce.
      size: the model size in bytes. It is sent in buckets, as in training.
      repeats: the number of timed exchanges, which follow two warm-up exchanges.
    """
    count = max(1, size // BYTES)
    like = [np.zeros(size // 4 // count, np.float32)] * count
    sent = [[each.copy() for each in like] for _ in range(2)]
    seconds = np.zeros(2 + repeats)
    with BackgroundExchange(
        world, NeighbourTable(graph, world.rank), like, len(seconds)
    ) as exchange:
        for step in range(len(seconds)):
            began = time.perf_counter()
            buckets = enumerate(sent[step % 2])
            for arrived in [exchange.start(step, number, each) for number, each in buckets]:
                exchange.get(arrived)
            seconds[step] = time.perf_counter() - began
        exchange.world.barrier()  # others may still receive
    return seconds[2:]
