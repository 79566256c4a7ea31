"""Chooses the exchanges of a run with `local_steps="auto"`, from its peers' measured speeds."""

import contextlib
import dataclasses
import math
import statistics
import time
from collections.abc import Callable

import jax
import numpy as np
from ml_collections import ConfigDict
from rich.filesize import decimal

from jaxdec.config import automatic
from jaxdec.config.settings import resolve
from jaxdec.contrib.peers.engine import fragments, kinds, states
from jaxdec.contrib.peers.engine.batches import batches_of
from jaxdec.contrib.peers.protocol import pacing, records, survey
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.records import Speed, Tuning
from jaxdec.errors import print_warning
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData

TIMED_STEPS = 3
KEY = "tuning"  # The key of a `Tuning` in a run's shared settings.


def with_config(run: Run, config: ConfigDict) -> Run:
    """Returns a run with the exchanges and the outer optimizer of `config`."""
    new = resolve(config)
    settings = dataclasses.replace(run.settings, config=new.config, sync=new.sync, outer=new.outer)
    algorithm = dataclasses.replace(run.program.algorithm, settings=settings, sync=new.sync)
    run = run.with_program(settings=settings, algorithm=algorithm)
    return dataclasses.replace(run, config=new.config)


def measured(
    run: Run, given: ConfigDict, peer: Peer, note: Callable[[str], None]
) -> tuple[Run, Tuning | None]:
    """Returns the run with the exchanges that suit the present peers, and how to choose again.

    `given` is the config with "auto". The run is unchanged if another peer has been quicker.
    """
    own, size = _time(run.program, run.data, peer)
    if not (speeds := survey.speeds(peer, own, size, note)):
        return run, None
    speed = pacing.typical(speeds)
    outer = given.outer
    settings = run.settings
    peers = max(settings.nodes, len(speeds))
    shares = fragments.shares(
        run.program.model.params, kinds.of(settings) == "exact", outer.fragments
    )
    work = pacing.Workload(kinds.of(settings), peers, settings.steps, size, shares)
    limit = 1e9 * (outer.hub_gb_per_hour or math.inf)
    # The fragments are fixed, and later peers may have slower links.
    fewest = pacing.OPEN_FRAGMENTS if len(speeds) < peers else 1
    pace = pacing.choose(work, speed, limit, outer.delay, outer.fragments, fewest)
    note(
        f"a step takes {speed.step_seconds:.3g} s, and the link moves {decimal(int(speed.uplink))}"
        f"/s up and {decimal(int(speed.downlink))}/s down; for a group of {peers}, the hub sends "
        f"about {decimal(int(pace.hub_bytes_per_hour))} per hour (see outer.hub_gb_per_hour)"
    )
    if warning := pacing.warning(work, pace):
        print_warning(warning)
    tuning = Tuning(
        size,
        share=shares[pace.fragments - 1],
        exchange_seconds=speed.exchange_seconds,
        hub_bytes_per_hour=limit if limit < math.inf else None,
        delay=outer.delay,
        sets_momentum=outer.momentum is None,
        background_seconds=speed.background_seconds,
    )
    return with_config(run, automatic.with_rounds(given, *pace[:3])), tuning


def of_run(peer: Peer) -> Tuning | None:
    """Returns how a run's exchanges follow its peers, or None if they are fixed."""
    shared_settings = peer.result(peer.call(Member.shared_settings)) or {}
    return records.convert(Tuning | None, shared_settings.get(KEY))


def announce(peer: Peer) -> None:
    """Tells the others about this peer's link, if the run is still training and follows that."""
    if (tuning := of_run(peer)) is not None and not (peer.record and peer.record.is_last):
        survey.announce(peer, tuning)


def _time(program: Program, run_data: RunData, peer: Peer) -> tuple[Speed, int]:
    """Times steps and an exchange on a copy of the model. Also returns a message's size."""
    trial = kinds.replica(program, states.initial(program), peer.id, batches_of(run_data, 0))
    with contextlib.closing(trial):
        trial.try_exchanges()  # It compiles.
        began = time.monotonic()
        size, background = trial.try_exchanges()
        blocked = time.monotonic() - began - background
        ends = []
        for step in range(TIMED_STEPS + 2):  # A call waits for the step before, as in training.
            trial.train(0, step % program.settings.steps, 0)
            ends.append(time.monotonic())
        jax.block_until_ready(trial.current)
    step_seconds = max(statistics.median(np.diff(ends[1:]).tolist()), 1e-6)
    return Speed(step_seconds, blocked, background_seconds=background), size
