"""Trains the runs of a sweep, in this process or in several."""

import contextlib
import dataclasses
import functools
import json
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing.connection import Connection
from typing import Any

import cloudpickle
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import permissions, trust
from jaxdec.console import ProgressLines, screen, silenced
from jaxdec.distributed import gpu_memory, signals
from jaxdec.errors import ConfigError, DeviceMemoryError, TrainingInterruptedError
from jaxdec.identity import own_modules, saved
from jaxdec.loop import batched
from jaxdec.loop.run_context import keep_compiled
from jaxdec.loop.store import Store
from jaxdec.run.memo import Memo
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.run.program import Program
from jaxdec.studies import repeats, rows, trials
from jaxdec.trainer.experiment import Experiment
from jaxdec.workdir import lock, remedies


@dataclasses.dataclass
class SweepRun:
    """A run of a sweep.

    Attributes:
      config: Its config.
      row: Its key, overrides and workdir.
      code: The user's modules as the command found them.
      is_scored: Whether a learning rate will be chosen by its mean model's training loss.
      is_ongoing: Whether the sweep has runs left to train.
      changed: The user's modules that have changed since the run began, once it has started.
      edited: Finished workdirs with the same config and other code. If one of them has the same
        training, the run takes it over, and is only scored.
    """

    config: ConfigDict
    row: rows.Row
    code: own_modules.Code
    is_scored: bool = False
    is_ongoing: bool = False
    changed: Sequence[str] = ()
    edited: Sequence[str] = ()


def groups(configs: Sequence[ConfigDict], most: int) -> list[list[int]]:
    """Groups the indices of up to `most` runs that differ only in seed and learning rate.

    >>> from jaxdec import default_config
    >>> first, other_steps, other_seed = (default_config() for _ in range(3))
    >>> other_steps.steps, other_seed.seed = 9, 1
    >>> groups([first, other_steps, other_seed], most=8)
    [[0, 2], [1]]
    """
    grouped: dict[str, list[int]] = {}
    for index, config in enumerate(configs):
        common = json.loads(config.to_json())
        common["algorithm"]["learning_rate"] = common["seed"] = common["restore"] = None
        grouped.setdefault(json.dumps(common, sort_keys=True), []).append(index)
    return [
        members[first : first + most]
        for members in grouped.values()
        for first in range(0, len(members), most)
    ]


def train(
    requests: Sequence[SweepRun], folder: storage.Path, most: int, jobs: int
) -> Iterator[list[SweepRun]]:
    """Trains the runs in `jobs` processes, and yields them with complete rows as they end."""
    if jobs == 1:
        yield from _train_here(requests, folder, most)
        return
    context = multiprocessing.get_context("spawn")
    # macOS cannot bind a process to cores.
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    shares = context.SimpleQueue()
    for job in range(jobs):
        shares.put(cores[job::jobs] or cores)
    # References between a config's fields may hold lambdas, which the pool cannot pickle.
    batches = [cloudpickle.dumps(alike) for alike in _grouped(requests, most)]
    # The workers stop when `running` is closed, which a kill of this process does too.
    until_closed, running = context.Pipe(duplex=False)
    arguments = jobs, shares, trust.granted, permissions.originals, lock.seen, until_closed
    with (
        signals.with_handler(signal.SIGTERM, lambda *_: running.close()),
        ProcessPoolExecutor(jobs, context, _start_job, arguments) as pool,
        ProgressLines(screen(), f"{len(requests)} runs", len(requests)) as bar,
    ):
        started = [pool.submit(_job, batch, folder) for batch in batches]
        try:
            for future in as_completed(started):
                ended = cloudpickle.loads(future.result())
                bar.advance(len(ended))
                yield ended
        except BaseException as error:
            pool.shutdown(wait=False, cancel_futures=True)
            if running.closed or isinstance(error, TrainingInterruptedError):
                running.close()
                raise TrainingInterruptedError(None) from error
            if isinstance(error, DeviceMemoryError):
                raise DeviceMemoryError(f"{error}; or lower --jobs={jobs}") from error
            raise


def _stop_after(pipe: Connection) -> None:
    """Once `pipe` is closed, asks this process to stop. It saves first if it is training."""
    pipe.poll(None)
    while True:
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.5)


def _start_job(
    jobs: int,
    shares: Any,
    trusted: set[str],
    originals: dict[str, str],
    leases: Any,
    until_closed: Connection,
) -> None:
    gpu_memory.divide(jobs)
    threading.Thread(target=_stop_after, args=[until_closed], daemon=True).start()
    trust.granted.update(trusted)  # The home folder may not be writable.
    permissions.originals.update(originals)
    lock.seen.update(leases)
    if cores := shares.get():
        os.sched_setaffinity(0, cores)
    keep_compiled()


def _job(batch: bytes, folder: storage.Path) -> bytes:
    """Trains a pickled list of requests, and returns them pickled, with complete rows."""
    requests = cloudpickle.loads(batch)
    with silenced():
        done = [x for ended in _train_here(requests, folder, len(requests)) for x in ended]
    return cloudpickle.dumps(done)


def _grouped(requests: Sequence[SweepRun], most: int) -> list[list[SweepRun]]:
    indices = groups([request.config for request in requests], most)
    return [[requests[i] for i in members] for members in indices]


def _train_here(
    requests: Sequence[SweepRun], folder: storage.Path, most: int
) -> Iterator[list[SweepRun]]:
    families, memo = [], Memo()
    of_trial: dict[trials.Trial, SweepRun] = {}
    for request in requests:
        if same := next((x for x in request.edited if _holds(folder / x, request, memo)), None):
            request.row = request.row | {"workdir": same}
    before = [request.row["workdir"] for request in requests]
    for alike in _grouped(requests, len(requests)):
        families.append(_family(alike, folder, most, memo, is_only_run=len(requests) == 1))
        of_trial.update(zip(families[-1].trials, alike, strict=True))
    now = (request.row["workdir"] for request in requests)
    repeats.tell(folder, dict(zip(before, now, strict=True)))
    for ended in trials.train(families, screen()):
        for trial in ended:
            request = of_trial[trial]
            request.row = request.row | rows.final_metrics(trial.outcome, trial.metrics)
        yield [of_trial[trial] for trial in ended]


def _holds(workdir: storage.Path, request: SweepRun, memo: Memo) -> bool:
    """Returns whether a finished workdir has the training of a run, whose code was edited since."""
    trial = trials.Trial(functools.partial(Experiment, request.config), memo)
    try:
        with silenced():
            run = trial.build(JAX_PROCESSES, trial.experiment())
            is_strict = saved.is_edited(run.config, workdir)  # Only then is doubt refused.
            return is_strict and Store(run, workdir).read_finished(workdir)
    except ConfigError:  # A mistake in the run itself is reported when it is trained.
        return False


def _family(
    requests: Sequence[SweepRun], folder: storage.Path, most: int, memo: Memo, *, is_only_run: bool
) -> trials.TrialFamily:
    """Checks runs that differ only in seed and learning rate, by building the first.

    A request gets another workdir if its own holds a run from before a correction.
    """
    first, lift = requests[0], None

    @contextlib.contextmanager
    def naming() -> Iterator[None]:
        try:
            with remedies.for_study():
                yield
        except ConfigError as error:
            raise type(error)(f"runs like {first.row['overrides']}: {error}") from error

    def make_trial(request: SweepRun) -> trials.Trial:
        own = folder / request.row["workdir"]

        def compare_modules() -> None:
            if request.config.check_workdir:
                request.changed = request.code.record(request.config, own)
                trial.is_ongoing |= bool(request.changed)  # The sweep reports it as unfinished.

        experiment = functools.partial(Experiment, request.config, lift=lift)
        rate = request.config.algorithm.learning_rate
        trial = trials.Trial(
            experiment,
            memo,
            own,
            rate,
            is_scored=request.is_scored,
            is_ongoing=request.is_ongoing,
            when_built=compare_modules,
        )
        return trial

    with naming(), silenced():
        workdir = folder / first.row["workdir"]
        plain = trials.Trial(functools.partial(Experiment, first.config), memo, workdir)
        example = plain.build(JAX_PROCESSES, plain.experiment())
        if not is_only_run and _is_better_simulated(example.program):
            lift = "simulate"
            example = Experiment(first.config, lift=lift).build(folder=workdir, memo=memo)
        if len({request.config.seed for request in requests}) == 1:
            # Other rates get the example's objective too, so `code_of` has nothing to compare.
            example.shared.setdefault("code", object())
        current = repeats.for_runs_like(example, folder, [x.row["workdir"] for x in requests])
        for request in requests:
            request.row = request.row | {"workdir": current[request.row["workdir"]]}
        has_task = first.config.task.file is not None
        return trials.TrialFamily(
            list(map(make_trial, requests)),
            example,
            batched.with_named_rate,
            naming,
            code_may_differ=has_task,
            most=most,
        )


def _is_better_simulated(program: Program) -> bool:
    """Returns whether a run is on a mesh only by default, and small enough to be batched instead.

    With hierarchical gossip, a mesh may round other messages than the simulation.
    """
    settings = program.settings
    is_plain = settings.mesh.devices == settings.mesh.node
    is_automatic = (
        settings.lift == "mesh" and settings.config.lift == "auto" and not settings.elastic
    )
    return (
        is_automatic and is_plain and program.processes.count == 1 and trials.capacity(program) > 1
    )
