"""Trains one peer of a run whose machines join and leave."""

import contextlib
import dataclasses
import os
import time
from collections.abc import Iterator
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.contrib.peers.engine import compatibility, kinds, membership, tuning
from jaxdec.contrib.peers.engine.batches import batches_of, examples_of
from jaxdec.contrib.peers.engine.evaluation import PeerEvaluation
from jaxdec.contrib.peers.engine.outputs import Outputs
from jaxdec.contrib.peers.engine.store import PeerStore
from jaxdec.contrib.peers.protocol import options
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messenger import LeavingError
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.rounds import PeerLoop
from jaxdec.distributed import launchers
from jaxdec.errors import (
    CheckpointError,
    ConfigError,
    DataError,
    HostsError,
    TrainingInterruptedError,
)
from jaxdec.loop.lifecycle import start_run
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.store import Store
from jaxdec.run import schedules
from jaxdec.run.processes import Processes
from jaxdec.run.run import Run
from jaxdec.workdir import workdir

LINGER_SECONDS = 120.0  # A peer with a hub of its own keeps it this long for the others' results.


class PeerProcess(Processes):
    """A single process that trains one node. `peer` is None if the run in `folder` has finished."""

    make_evaluation = PeerEvaluation

    def __init__(self, peer: Peer | None, folder: storage.Path | None, nodes: int):
        self.peer = peer
        self.folder = folder
        self.node = 0 if peer is None else peer.node % max(nodes, 1)


def _workdirs(folder: storage.Path | None) -> list[storage.Path]:
    """Returns this peer's workdir, and then those of the other peers of `jaxdec launch`."""
    if folder is None or launchers.PROCESS not in os.environ:
        return [] if folder is None else [folder]
    index = launchers.number(os.environ, launchers.PROCESS)
    others = sorted((folder / "peers").iterdir()) if (folder / "peers").exists() else []
    return [folder / "peers" / str(index) if index else folder, folder, *others]


@contextlib.contextmanager
def connected(config: ConfigDict, folder: storage.Path | None) -> Iterator[Processes]:
    """Connects to the hub that the environment names, or to a new one on loopback."""
    folders = _workdirs(folder)
    for each in folders:
        if workdir.read_summary(each) is not None:
            membership.check_finished(each)
            yield PeerProcess(None, each, config.nodes)
            return
    folder = folders[0] if folders else None
    with Peer(membership.options_for(folder)) as peer:
        yield PeerProcess(peer, folder, config.nodes)
        deadline = time.monotonic() + LINGER_SECONDS
        while (
            peer.own_hub and time.monotonic() < deadline and peer.result(peer.call(Member.others))
        ):
            time.sleep(0.2)


def train_run(run: Run, folder: storage.Path | None) -> Store:
    """Trains a run as the table of engines calls it. `connected` has chosen the workdir."""
    del folder
    return train(run)


def train(run: Run) -> Store:
    """Takes part in a run until it ends, and returns this peer's store."""
    assert isinstance(run.processes, PeerProcess)
    peer = run.processes.peer
    store = PeerStore(run, run.processes.folder, peer)
    with start_run(store) as context, contextlib.ExitStack() as stack:
        if context is not None and peer is not None:
            store.measured = _take_part(context, peer, stack, store)
    return store


def _take_part(
    context: RunContext, peer: Peer, stack: contextlib.ExitStack, store: PeerStore
) -> dict[str, Any]:
    run = context.run
    start = int(context.state.step)
    _introduce(context, peer)
    replica = kinds.replica(
        run.program, context.state, peer.id, batches_of(run.data, start), store.protocol
    )
    stack.callback(replica.close)
    outputs = Outputs(context, replica, peer, stack)
    if peer.own_hub is not None and start >= run.settings.steps:  # Only the evaluation is missing.
        outputs.finish(start)
        return context.throughput.summary(0.0) | {"bytes_sent_per_node_per_step": 0.0}
    plan = kinds.plan(run.settings, tuning.of_run(peer))
    is_restored = store.source is not None
    plan = dataclasses.replace(
        plan, has_changed_inner=compatibility.has_changed_inner(run.program, peer)
    )
    rounds = PeerLoop(peer, plan, replica, outputs, start, is_restored, examples_of(run.data))
    try:
        step, model = rounds.run()
    except (LeavingError, CheckpointError, ConfigError, DataError, HostsError, OSError) as error:
        if rounds.has_joined:
            outputs.save(rounds.step)
            context.checkpoints.wait()
        if peer.own_hub is None:
            with contextlib.suppress(CheckpointError, ConfigError, HostsError):
                rounds.leave()
        if isinstance(error, LeavingError):
            is_on_hub = peer.own_hub is None and store.folder is None
            raise TrainingInterruptedError(rounds.step, is_on_hub=is_on_hub) from None
        raise
    seconds, waited = rounds.seconds
    shares = {f"{name} (node {node})": x.weight for (node, name), x in rounds.shares().items()}
    if len(shares) > 1:
        listed = ", ".join(f"{name} {share:.0%}" for name, share in shares.items())
        context.log.note(f"shares of the counted work: {listed}")
    replica.load_model(model)
    outputs.finish(step)
    return {
        **context.throughput.summary(rounds.taken / run.settings.nodes / seconds),
        "bytes_sent_per_node_per_step": peer.result(peer.call(Member.traffic))
        / max(rounds.taken, 1),
        "local_steps_taken": rounds.taken,
        "local_steps_dropped": rounds.account.dropped,
        "work_shares": shares,
        "waiting": waited / seconds,
    }


def _introduce(context: RunContext, peer: Peer) -> None:
    run = context.run
    note = context.log.note
    note(f"this is node {peer.node} of the run {peer.options.run!r}")
    if peer.own_hub is not None:
        note(
            f"to add a peer on this machine, start the same program with {options.HUB}="
            f"{peer.own_hub}; this hub ends with this process, and jaxdec hub starts a lasting one"
        )
    if unknown := schedules.unknown_in(run.program):
        note(
            f"warning: the optimizer's {', '.join(unknown)} counts this peer's own steps, so a "
            "schedule in it does not follow the run; use optax.scale_by_schedule instead"
        )
