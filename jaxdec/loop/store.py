"""Keeps a run's checkpoints, metrics and best model, and finds the state from which it starts."""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.errors import CheckpointError, ConfigError, DamagedCheckpointError, flag, setting
from jaxdec.identity import saved as fingerprint
from jaxdec.loop import data_order, model_checks, scoring_changes
from jaxdec.loop.reporting import scoring
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.loop.results.collect import Model, by_node, collect_result
from jaxdec.loop.results.result import Result, with_best
from jaxdec.loop.resuming import frozen, restore
from jaxdec.migration import arrays as array_migration
from jaxdec.migration import corrections
from jaxdec.migration import runs as migration
from jaxdec.run import device_memory, loss_weights
from jaxdec.run.run import Run
from jaxdec.workdir import best, lock, stored, workdir
from jaxdec.workdir.checkpoint import (
    Checkpoints,
    InMemory,
    Window,
    check_locks,
    keep_existing,
)
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored import Saved
from jaxdec.xla.calls import determinism

with lazy_imports():
    from jaxdec.contrib.finetuning import tuning_checks

Note = Callable[[str], None]


class StartingPoint(NamedTuple):
    """The point from which a run trains."""

    state: TrainState
    window: Window  # The restored metrics that are not logged yet.
    bytes_sent: float | None = None  # Per node so far, if the checkpoint says.
    position: data_order.DataPosition | None = None  # In the data, if there is a checkpoint.
    revision: dict[str, Any] | None = None  # The state of a `WeightRevision`, if one was saved.


class Store:
    """Where a run is kept: in a workdir that all of its processes see, or in memory.

    A run calls `open`, `start` and `result`, in this order and on all processes. An engine whose
    processes have separate disks has a subclass.

    Attributes:
      run: The run. After `open`, it has the frozen parameters that were saved with it.
      folder: The workdir, or None if nothing is written.
      source: The checkpoint of another run from which this one starts, if `restore` names one.
      checkpoints: Saves the state, once the run has started.
      records: The logged metrics, once the run has ended.
      kept: The model that a callback such as `KeepBest` selected, if there is no workdir.
      final: Returns the last models of the nodes, stacked, and their mean, if training has left
        them in memory. The result then does not read them from the workdir.
      measured: The figures that the training loop returned. Setting them finishes the run.
      summary: The summary, which is empty until the run has finished.
      rescoring: How to score the run again, if `open` finds it finished with another scoring.
    """

    run: Run
    folder: storage.Path | None
    source: restore.SourceCheckpoint | None = None
    checkpoints: Checkpoints | InMemory
    records: list[dict[str, Any]]
    kept: best.Best | None = None
    final: Callable[[], tuple[Model, Model]] | None = None
    measured: dict[str, Any] | None = None
    summary: dict[str, Any]
    rescoring: scoring_changes.Rescoring | None = None
    _saved_config: dict[str, Any]  # Some fields of the run whose checkpoint this one starts from.

    def __init__(self, run: Run, folder: storage.Path | None):
        if folder is not None:
            storage.check_holds_arrays(folder, f"{flag('workdir')}={folder}")
        self.run, self.folder = run, folder
        self.checkpoints, self.records, self.summary = InMemory(), [], {}

    @contextlib.contextmanager
    def open(self, before_creating: Callable[[], None] = lambda: None) -> Iterator[bool]:
        """Checks and locks the workdir, and yields whether its run has already finished.

        If `before_creating` raises an error, a new workdir stays free for another config.
        """
        folder = self.folder
        # Once a run has its own checkpoint, the source of `restore` may have been deleted.
        if self.run.settings.restore is not None and self._newest() is None:
            self.source = restore.locate_source(self.run.config, self.run.program.abstract_state())
            restore.conversion_from(self.source, self.run)  # Raises before the workdir is created.
            self.run = self._with_frozen(self.source.folder)
            self._saved_config = self._config_in(self.source.folder)
            if not self.run.settings.traits.is_synchronous:
                self._check_position(self._position(self._open_source(self.source)))
        continued = [folder, self.source and self.source.folder]
        model_checks.check(self.run, [each for each in continued if each is not None])
        if self.run.program.origin and (tokens := tuning_checks.untrained_tokens(self.run)):
            tuning_checks.refuse_untrained(tokens, self.run.program, has_begun=not self.is_new)
        if folder is None:
            yield False
            return
        if self.read_finished(folder) and self.rescoring is None:
            yield True
            return
        config = self.run.config  # A peer has only now chosen its automatic local steps.
        self.on_each_disk(lambda: _make(folder), ConfigError)
        with lock.locked(folder, self.on_each_disk) as has_waited:
            if self.read_finished(folder):  # Another job may have finished it meanwhile.
                yield True
                return
            if has_waited:
                self._look_again()
            if not self.on_each_disk(lambda: workdir.check(folder, config), ConfigError):
                before_creating()
            self.on_each_disk(lambda: workdir.create(folder, config), ConfigError)
            self._record_identity(folder)
            if self.source is None:
                self._saved_config = self._config_in(folder)
            self.on_each_disk(lambda: workdir.record_size(folder, config), CheckpointError)
            self._prepare(folder)
            self.on_each_disk(lambda: loss_weights.save(self.run, folder), CheckpointError)
            if every := self.run.settings.keep_every:
                exact = self.run.settings.traits.is_synchronous
                self.on_each_disk(
                    lambda: keep_existing(folder, every, exact=exact), CheckpointError
                )
            self.run = self._with_frozen(folder)
            yield False

    def read_finished(self, folder: storage.Path) -> bool:
        """Returns whether the run has finished. If so, it checks the run and reads its results."""
        if (summary := self._finished_summary(folder)) is None:
            return False
        self._check_rules(folder, finished=True)
        if compared := fingerprint.check_finished(self.run, folder, self):
            self.rescoring = scoring_changes.find(self.run, folder, compared, self.on_each_disk)
        self.run, self.summary = self._with_frozen(folder), summary
        self.records = self.agreed(read_records(folder))
        return True

    @property
    def is_new(self) -> bool:
        """Whether the run starts from its initial state, and not from a checkpoint."""
        return self.source is None and self._newest() is None

    def earlier_group(self) -> int | None:
        """Returns `Placement.group` of the run that has saved the newest checkpoint, if any."""
        with contextlib.suppress(DamagedCheckpointError):  # `start` deals with that.
            if saved := self._newest():
                return saved.log().get("group")
        return None

    def _look_again(self) -> None:
        """Notices the checkpoints that another job has saved while this one waited for it."""
        if self._newest() is not None:
            self.source = None

    def start(self, note: Note) -> StartingPoint:
        """Returns the state of the newest checkpoint, or else of `source`, or else a new one."""
        run = self.run

        def resume(saved: Saved) -> StartingPoint:
            like = array_migration.as_saved(run.program.abstract_state(), set(saved.names()))
            state = restore.resumed_state(
                run.program, saved.restore, saved.step, saved.nodes, note, like
            )
            # After a resize, the metrics that were not logged yet belong to the former nodes.
            window = saved.window() if saved.nodes == run.settings.nodes else []
            return self._start_from(saved, state, window)

        start = resumed = self.read_newest(resume, note)
        if start is None and self.source is not None:
            saved = self._open_source(self.source)
            source = restore.SourceCheckpoint(self.source.folder, saved.step, saved.nodes)
            saved.verify()
            state, line = restore.restored_state(source, run, saved.restore)
            note(line)
            start = self._start_from(saved, state, [])
        start = start or StartingPoint(run.program.initial_state(), [])
        if (step := int(start.state.step)) and run.data.draws_in_order:
            count = data_order.DataOrder(run.data, step, start.position).index(step)
            note(f"skipping the first {count} batches of train, which were already used")
        if self.folder is not None:
            self.checkpoints = self._writer(self.folder, step, is_saved=resumed is not None)
        return start

    def final_state(self) -> StartingPoint:
        """Like `start`, for the last checkpoint of a run that has finished."""
        saved, step, settings = self._newest(), self.summary["steps"], self.run.settings
        nodes = 1 if settings.traits.uses_hub else settings.nodes
        if saved is None or (saved.step, saved.nodes) != (step, nodes):
            found = "none" if saved is None else f"one of {saved.nodes} nodes at step {saved.step}"
            raise ConfigError(
                f"{flag('workdir')}={self.folder} needs a checkpoint of {nodes} nodes at step "
                f"{step} to be scored again, but has {found}; set {setting('nodes')} to that of "
                f"the run, use another {flag('workdir')}, or set {setting('check_workdir')}=False "
                "to get the former scores"
            )
        saved.verify()  # An earlier checkpoint is no substitute.
        self._saved_config = {x: self.run.config[x] for x in ("batch_size", "skip_batches")}
        start = self.start(lambda _: None)
        with self.checkpoints:
            return start

    def _start_from(self, saved: Saved, state: TrainState, window: Window) -> StartingPoint:
        sent, revision = (saved.log().get(name) for name in ("bytes_sent", loss_weights.REVISION))
        return StartingPoint(state, window, sent, self._position(saved), revision)

    def _position(self, saved: Saved) -> data_order.DataPosition:
        # Asynchronous engines record no position.
        fields = saved.log().get("data") or {"nodes": saved.nodes}
        return data_order.DataPosition.from_json(fields, saved.step, self._saved_config)

    def _check_position(self, saved: data_order.DataPosition) -> None:
        """Refuses a position that asynchronous engines, which only count batches, would lose."""
        settings = self.run.settings
        if saved.named:
            found, remedy = f"skip_batches={saved.named}", "restore a run without skips"
        elif saved.batch_size != settings.batch_size:
            found, remedy = f"batch_size={saved.batch_size}", "keep that batch size"
        else:
            return
        raise ConfigError(
            f"{setting('restore')}={settings.restore} has {found}, so "
            f"{setting('engine')}={settings.engine!r} would lose its position in the data; "
            f"{remedy}, use a synchronous engine, or start a new run from the model that "
            "jaxdec.load returns"
        )

    def _config_in(self, folder: storage.Path) -> dict[str, Any]:
        def read() -> dict[str, Any]:
            config = workdir.read_config(folder, str(folder))
            return {name: config[name] for name in ("batch_size", "skip_batches")}

        return self.run.processes.on_first(read, ConfigError)

    def read_newest[T](self, read: Callable[[Saved], T], note: Note) -> T | None:
        """Calls `read` with the newest intact checkpoint. Returns None if there is no checkpoint.

        Damaged checkpoints are moved aside, provided that an earlier one exists.
        """
        saved, folder, processes = self._newest(), self.folder, self.run.processes
        while saved is not None:
            damage = ""
            try:
                saved.verify()
                if processes.count == 1:  # Without checksums, only reading reveals damage.
                    return read(saved)
            except DamagedCheckpointError as error:
                damage = str(error)
            found = processes.gather(damage)
            if not (damage := processes.on_first(lambda: max(found), CheckpointError)):  # noqa: B023
                return read(saved)
            assert folder is not None
            step, saved = saved.step, self._find(folder, before=saved.step)
            # A bucket cannot move a folder atomically.
            if saved is None or storage.is_remote(folder):
                raise DamagedCheckpointError(damage)
            aside = self.on_each_disk(lambda: stored.set_aside(folder, step), CheckpointError)  # noqa: B023
            note(f"the checkpoint of step {step} is damaged and was moved to {aside}: {damage}")
        return None

    def result(self) -> Result:
        """Returns the result of the finished run."""
        with (
            determinism.required(self.run.settings.deterministic),
            device_memory.explaining_state(self.run.program),
        ):
            return with_best(self._collect(), self.read_best(self.folder))

    def agreed(self, records: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Returns the run's logged metrics, given those that this process has read."""
        return records

    def read_best(self, folder: storage.Path | None, until: float = math.inf) -> best.Best | None:
        """Returns the model that was best at step `until`, from a workdir or else from memory."""
        return self.kept if folder is None else best.read(folder, until)

    def rewind_best(self, folder: storage.Path, step: int) -> None:
        """Makes the model that was best at `step` the workdir's best model again."""
        self.on_each_disk(lambda: best.rewind(folder, step), CheckpointError)

    @property
    def is_owner(self) -> bool:
        """Whether this process writes the files that concern the whole run, on its disk."""
        return self.run.processes.is_first

    def on_each_disk(self, f: Callable[[], Any], error: type[Exception]) -> Any:
        """Calls `f` once per copy of the workdir. All get a JSON result, or raise its `error`."""
        return self.run.processes.on_first(f, error)

    def _with_frozen(self, folder: storage.Path) -> Run:
        return frozen.with_saved_frozen(self.run, folder)

    def _find(self, folder: storage.Path, before: float = math.inf) -> Saved | None:
        """Opens a workdir's newest checkpoint before step `before`, if it has one."""
        found = stored.steps(folder)
        step = max((each for each in found if each < before), default=None)
        return None if step is None else stored.StoredState(folder, step, found[step])

    def _newest(self) -> Saved | None:
        return None if self.folder is None else self._find(self.folder)

    def _open_source(self, source: restore.SourceCheckpoint) -> Saved:
        return stored.StoredState(source.folder, source.step)

    def _finished_summary(self, folder: storage.Path) -> dict[str, Any] | None:
        """Checks the workdir, and returns its summary if the run has finished."""
        config = self.run.config  # The fingerprint tells whether an edit has changed the training.
        read = functools.partial(workdir.finished_summary, may_edit=config.check_workdir)
        return self.on_each_disk(lambda: read(folder, config), ConfigError)

    def _check_rules(self, folder: storage.Path, *, finished: bool) -> None:
        check = functools.partial(migration.check_rules, self.run, folder, finished=finished)
        self.run.processes.on_first(check, ConfigError)

    def _check_unfinished(self, folder: storage.Path) -> tuple[str | None, bool]:
        self._check_rules(folder, finished=False)
        return fingerprint.check_unfinished(self.run, folder, self)

    def _record_identity(self, folder: storage.Path) -> None:
        """Marks outdated scores and writes fingerprint.json, before config.json is overwritten."""
        content, has_other_scores = self._check_unfinished(folder)
        corrected = corrections.of_run(self.run)

        def update() -> None:
            noted, has_other_rules = corrections.continued(corrected, folder)
            if noted is not None:
                workdir.write_json(folder / corrections.FILE, noted)
            scoring.mark(self.run, folder, scoring_changed=has_other_scores or has_other_rules)
            fingerprint.write(folder, content)
            (folder / scoring_changes.FIRST).unlink(missing_ok=True)  # The run trains on.

        self.on_each_disk(update, CheckpointError)

    def _prepare(self, folder: storage.Path) -> None:
        """Writes what the workdir needs besides its config."""
        frozen.save(self.run.program, folder)

    def _writer(self, folder: storage.Path, step: int, *, is_saved: bool) -> Checkpoints | InMemory:
        """Returns the writer for a run that starts at `step`, which may be saved already."""
        settings = self.run.settings
        is_shared = settings.algorithm.keeps_nodes_equal
        return Checkpoints(folder, keep_every=settings.keep_every, start=step, is_shared=is_shared)

    def _collect(self) -> Result:
        saved: stored.StoredState | TrainState | None
        gathered: tuple[Any, Model] | None = self.final() if self.final else None
        if self.folder is None:
            assert isinstance(self.checkpoints, InMemory)
            saved = self.checkpoints.state
        elif gathered is None:
            saved = stored.latest(self.folder)
        else:
            saved = stored.StoredState(self.folder, self.summary["steps"], [self.folder])
            gathered = by_node(gathered[0], self.run.settings.nodes), gathered[1]
        return collect_result(self.run, self.folder, saved, self.records, self.summary, gathered)


def _make(folder: storage.Path) -> None:
    with workdir.as_unusable(folder):
        folder.mkdir(parents=True, exist_ok=True)
        if not (folder / lock.FILE).exists():  # Only a write shows that a bucket is missing.
            (folder / lock.FILE).write_bytes(b"")
        check_locks(folder)
