"""Orbax's manager, made to report failed writes at once and survive failed deletions."""

import os
from collections.abc import Sequence
from concurrent import futures
from typing import Any

import jax
import orbax.checkpoint as ocp
from orbax.checkpoint._src.futures.synchronization import OperationIdGenerator

from jaxdec import errors
from jaxdec.distributed import hosts
from jaxdec.storage import Path, check_may_write, deleting, short_message


class _Deleter:
    """Wraps Orbax's deleter, which gives up at its first error."""

    def __init__(self, deleter: Any, folder: Path):
        self._deleter, self._folder = deleter, folder
        self._thread = futures.ThreadPoolExecutor(1)
        self._started: list[futures.Future[None]] = []

    def delete(self, step: int) -> None:
        if jax.process_index() > 0:
            return
        with deleting(path := self._folder / str(step)):
            if os.path.islink(path):  # On several cores, Orbax would empty the link's target.
                raise OSError("it is a symbolic link")
            check_may_write(path)
            self._deleter.delete(step)

    def delete_steps(self, steps: Sequence[int]) -> None:
        for step in steps:
            if jax.process_count() > 1:  # The others would wait, for five minutes at most.
                self._started.append(self._thread.submit(self.delete, step))
            else:
                self.delete(step)

    def close(self) -> None:
        self._thread.shutdown()
        for each in self._started:
            each.result()
        self._deleter.close()


def align_operations() -> None:
    """Lets all processes count the saves that process 0 has made alone. All must call this.

    Orbax's processes find each other by that count, so their next common save would hang.
    """
    advance = OperationIdGenerator.next_operation_id
    own = advance()
    for _ in range(own, hosts.on_process_0(lambda: own, errors.CheckpointError)):
        advance()


class Manager(ocp.CheckpointManager):
    """An Orbax checkpoint manager that ends all processes as soon as a background write fails.

    With Orbax's own manager, the processes would hang for twenty minutes before the error is
    raised, because the failed one waits at a different barrier than the others. A subclass is
    needed because Orbax has no public hook for failures.
    """

    has_failed = False

    def __init__(self, *args: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        self._checkpoint_deleter: Any = _Deleter(self._checkpoint_deleter, self.directory)

    def _wait_for_checkpointers(self) -> None:
        try:
            super()._wait_for_checkpointers()
        except Exception as error:
            self.has_failed = True
            if jax.process_count() > 1:
                hosts.abort(
                    f"could not write a checkpoint to {self.directory}: {short_message(error)}"
                )
            raise
