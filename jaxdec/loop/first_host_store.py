"""The store of a mesh whose hosts share no disk."""

import math
from typing import Any

from jaxdec import storage
from jaxdec.distributed import hosts
from jaxdec.errors import CheckpointError, ConfigError, setting
from jaxdec.identity.processes import check_same_checkpoint
from jaxdec.loop.results.collect import collect_result
from jaxdec.loop.results.result import Result
from jaxdec.loop.resuming import frozen, restore
from jaxdec.loop.store import Store
from jaxdec.run.run import Run
from jaxdec.workdir import best, first_host, stored, transfer


def store_for(run: Run, folder: storage.Path | None) -> Store:
    """Returns the store that suits the hosts' disks. All processes must call this."""
    if folder is not None and hosts.any_process(not (sees := first_host.sees(folder))):
        return FirstHostStore(run, folder, has_own_disk=not sees)
    check_same_checkpoint(setting("restore"), run.settings.restore)
    return Store(run, folder)


class FirstHostStore(Store):
    """A `Store` in which only process 0 uses the workdir and the source of `restore`."""

    folder: storage.Path

    def __init__(self, run: Run, folder: storage.Path, *, has_own_disk: bool):
        super().__init__(run, folder)
        self._has_own_disk = has_own_disk
        first_host.check_has_newest(folder)
        self._with_frozen(folder)  # Raises before anything is written.
        hosts.wires()

    def agreed(self, records: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return hosts.on_process_0(lambda: records, CheckpointError)

    def read_best(self, folder: storage.Path | None, until: float = math.inf) -> best.Best | None:
        kept = super().read_best(folder, until) if self.is_owner else None
        fields = transfer.hand_out(lambda _: kept and kept._asdict())
        return fields and best.Best(**fields)

    def _with_frozen(self, folder: storage.Path) -> Run:
        if hosts.any_process(
            frozen.needs_files(self.run.program, folder if self.is_owner else None)
        ):
            raise ConfigError(
                f"the hosts do not share {folder}, which frozen parameters need, except for LoRA "
                "on a published model; use a shared disk, a bucket (gs://...) or "
                f"{setting('engine')}='host'"
            )
        return self.run

    def _find(self, folder: storage.Path, before: float = math.inf) -> first_host.Relayed | None:
        steps = hosts.on_process_0(lambda: list(stored.steps(folder)), CheckpointError)
        step = max((each for each in steps if each < before), default=None)
        return None if step is None else first_host.Relayed(folder, step)

    def _open_source(self, source: restore.SourceCheckpoint) -> first_host.Relayed:
        return first_host.Relayed(source.folder, source.step)

    def writer(
        self, folder: storage.Path, step: int = 0, *, is_saved: bool = False
    ) -> first_host.FirstHostCheckpoints | first_host.Sender:
        """Returns what saves this process's part of the state to `folder` on the first host."""
        every = self.run.settings.keep_every
        is_shared = self.run.settings.algorithm.keeps_nodes_equal
        if self.is_owner:
            return first_host.FirstHostCheckpoints(
                folder, keep_every=every, start=step, is_shared=is_shared
            )
        own = folder if self._has_own_disk else None
        return first_host.Sender(own, step if is_saved else None, is_shared=is_shared)

    _writer = writer

    def _collect(self) -> Result:
        step = self.run.processes.on_first(lambda: stored.latest(self.folder).step, ConfigError)
        saved = first_host.Relayed(self.folder, step)
        return collect_result(self.run, self.folder, saved, self.records, self.summary)
