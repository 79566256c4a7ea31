"""Synchronous training in which one compiled step updates all nodes."""

import functools

from jaxdec import storage
from jaxdec.distributed import hosts
from jaxdec.loop import lockstep, memory_check, start_up, step_loop
from jaxdec.loop.device_data import DeviceData
from jaxdec.loop.first_host_store import store_for
from jaxdec.loop.lifecycle import start_run
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.store import Store
from jaxdec.run import device_memory
from jaxdec.run.run import Run


def train_run(run: Run, folder: storage.Path | None) -> Store:
    """Trains a run unless it has finished, and returns its store."""
    store = store_for(run, folder)

    @functools.cache
    def compiled() -> step_loop.StepLoop | None:
        if not device_memory.limit():
            return None
        with hosts.blaming_lost_hosts(), start_up.preparing(store.run, is_new=store.is_new) as rest:
            store.run, loop = memory_check.check(store.run, store.earlier_group(), rest)
        return loop

    with start_run(store, compiled) as context, hosts.blaming_lost_hosts():
        if context is not None:
            train(context, compiled()).finish(0, store)
    return store


def train(context: RunContext, loop: step_loop.StepLoop | None = None) -> lockstep.Lockstep:
    """Trains all nodes synchronously until the run ends.

    `loop` is the run's loop over steps, if that has been compiled already.
    """
    group = lockstep.Lockstep([context], loop=loop)
    group.reporters[0].prepare_evaluation(context.state)
    lockstep.train([group], DeviceData())
    return group
