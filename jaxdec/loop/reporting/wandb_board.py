"""Logs a run's settings and metrics to Weights & Biases (W&B)."""

import contextlib
import pathlib
import secrets
from collections.abc import Callable, Iterator
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config.serialization import without_source
from jaxdec.loop.reporting.metrics import MARKS, read_records
from jaxdec.loop.reporting.optional_logger import OptionalLogger

Record = dict[str, Any]

# The horizontal axis of the charts. W&B's own step will not do, because a script's logging advances
# it, and W&B ignores a record for an earlier one.
STEP = "jaxdec_step"


@contextlib.contextmanager
def wandb_logger(
    project: str, folder: storage.Path, config: ConfigDict, start: int
) -> Iterator[Callable[[Record], None]]:
    """Yields a function that logs the records of a run that continues after `start` steps.

    They go to the script's own W&B run if it has one, which is left open. Otherwise each workdir
    has one W&B run. A failure of W&B gives a warning.
    """
    logger = OptionalLogger("W&B")

    def log(record: Record) -> None:
        if not logger.has_failed:
            with logger.may_fail():
                board.log(record)

    with contextlib.ExitStack() as stack:
        with logger.may_fail():
            board = _open(
                project, folder, config, start, lambda f: stack.push(logger.may_fail()(f))
            )
        yield log


def _open(
    project: str,
    folder: storage.Path,
    config: ConfigDict,
    start: int,
    at_exit: Callable[[Callable[..., None]], object],
) -> "_Board":
    """Starts or joins a W&B run. What ends it is given to `at_exit`, as for `ExitStack.push`."""
    import wandb

    if not (id_file := folder / "wandb_id").exists():
        storage.write_whole(id_file, secrets.token_hex(8))
    run_id, settings, active = id_file.read_text(), without_source(config), wandb.run
    run = active or wandb.init(
        project=project,
        dir=None if storage.is_remote(folder) else folder,
        config=settings,
        id=run_id,
        name=folder.name,
        resume="allow",
        reinit="return_previous",  # In a notebook, the default finishes the script's runs.
        save_code=False,  # An account may upload the script and the git diff by default.
        settings=wandb.Settings(console="off"),  # Tracebacks quote the source.
    )
    if active is None and wandb.run is run:  # A run with reinit="create_new" is not wandb.run.
        at_exit(lambda raised, *_: run.finish(exit_code=int(raised is not None)))
        note = pathlib.Path(run.settings.wandb_dir, f"{run_id}.step")
        board = _Board(run, "", start, note if run.settings.mode == "offline" else None)
    else:
        board = _Board(run, _join(run, folder.name, run_id, settings), start, None)
    at_exit(lambda *_: board.commit())
    for record in read_records(folder):
        if board.known < record["step"] <= start:
            board.log({name: x for name, x in record.items() if name not in MARKS})
    return board


def _join(run: Any, name: str, run_id: str, settings: Record) -> str:
    """Adds a workdir's settings to a script's W&B run, and returns the prefix of its metrics.

    There is a prefix only if the script or another workdir already has a curve of the same name.
    """
    first = run.config.get("jaxdec")
    is_first = first["id"] == run_id if first else run.summary.get("train/loss") is None
    key = "jaxdec" if is_first else f"{name}-{run_id[:4]}"
    run.config.update({key: settings | {"id": run_id}}, allow_val_change=True)
    return "" if is_first else f"{key}/"


class _Board:
    """Logs one row per step to a W&B run, except for the steps that it has from before a restart.

    Args:
      run: The W&B run.
      prefix: The start of each metric's name.
      start: The step from which training continues.
      note: A file for the last logged step, which W&B cannot tell when an offline run resumes.

    Attributes:
      known: The last step that the W&B run had at the start, or -1.
    """

    def __init__(self, run: Any, prefix: str, start: int, note: pathlib.Path | None):
        self._run, self._prefix, self._start, self._note = run, prefix, start, note
        self._defined: set[str] = set()
        self._open_step: int | None = None
        self.known = run.summary.get(prefix + STEP, -1)
        if note is not None and note.exists():
            self.known = int(note.read_text())
            run.log({}, step=self.known + 1)  # So that the rows of the two parts do not overlap.
        run.define_metric(prefix + STEP, hidden=True)

    def log(self, record: Record) -> None:
        """Adds a record to the row of its step."""
        step, axis = record["step"], self._prefix + STEP
        if self._start < step <= self.known:
            return
        if step != self._open_step:
            self.commit()
        row = {self._prefix + name: x for name, x in record.items() if name != "step"}
        for name in row.keys() - self._defined:
            # W&B takes "*" for a wildcard, and allows it only at the end.
            self._run.define_metric("".join(name.partition("*")[:2]), step_metric=axis)
            self._defined.add(name)
        self._run.log(row | {axis: step}, commit=False)
        self._open_step = step

    def commit(self) -> None:
        """Ends the open row, if there is one."""
        if self._open_step is not None:
            self._run.log({}, commit=True)
            if self._note is not None:
                storage.write_whole(self._note, str(max(self._open_step, self.known)))
            self._open_step = None
