"""The workdir of one peer. Its checkpoints hold that peer's node only."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.contrib.peers.engine import compatibility, membership, states
from jaxdec.contrib.peers.engine.batches import examples_of
from jaxdec.contrib.peers.engine.replica import LARGE_BYTES
from jaxdec.contrib.peers.protocol import options
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.errors import ConfigError, flag, setting
from jaxdec.loop.lifecycle import console_for
from jaxdec.loop.resuming import restore
from jaxdec.loop.store import Note, StartingPoint, Store
from jaxdec.run import precision
from jaxdec.run.run import Run
from jaxdec.workdir import array_names
from jaxdec.workdir.checkpoint import Checkpoints
from jaxdec.workdir.stored import Saved


class PeerStore(Store):
    """Refuses a peer that does not fit the run, before its workdir is written.

    The state that `start` returns counts only if neither a live peer nor the hub has a later one.
    `peer` is None if the workdir's run has finished.

    Attributes:
      protocol: The version of the protocol with which the run began, once the store is open.
    """

    protocol: int

    def __init__(self, run: Run, folder: storage.Path | None, peer: Peer | None):
        super().__init__(run, folder)
        self._peer = peer

    @contextlib.contextmanager
    def open(self, before_creating: Callable[[], None] = lambda: None) -> Iterator[bool]:
        with super().open(before_creating) as is_finished:
            if self.folder is None:
                self._check_compatibility()
            yield is_finished

    def _finished_summary(self, folder: storage.Path) -> dict[str, Any] | None:
        summary = super()._finished_summary(folder)
        self._check_compatibility()
        return summary

    def _prepare(self, folder: storage.Path) -> None:
        super()._prepare(folder)
        if self._peer is not None:
            membership.record(folder, self._peer, self.protocol)

    def _check_compatibility(self) -> None:
        console = console_for(self.run.processes)
        if self._peer is not None:
            # These errors must come before this peer defines the run.
            examples_of(self.run.data)
            if is_new := self._newest() is None:
                _check_dtype(self.run)
            note = functools.partial(console.print, soft_wrap=True)
            own = membership.protocol(self.folder)
            self.run = compatibility.check(self.run, self._peer, note, own)
            self.protocol = compatibility.protocol(self._peer, own)
            if is_new and not membership.has_taken_part(self.folder, self._peer):
                _check_unfinished(self.run, self._peer)

    def start(self, note: Note) -> StartingPoint:
        run = self.run

        def resume(saved: Saved) -> StartingPoint:
            like = states.abstract(run.program)
            found = saved.restore(array_names.Selection(array_names.named_leaves(like)), [0])
            return StartingPoint(array_names.map_named(found.get, like), [])

        start = self.read_newest(resume, note)
        if start is None and self.source is not None:
            saved = self._open_source(self.source)
            saved.verify()

            def read(like: PyTree, sources: Sequence[int] | None) -> PyTree:
                return saved.restore(like, [0] if saved.nodes == 1 else None)

            note(f"starting at step {saved.step} from the mean state in {self.source.folder}")
            converting = restore.conversion_from(self.source, run)
            state = converting.state(read, self.source.step, None, states.abstract(run.program))
            start = StartingPoint(state, [], position=self._position(saved))
        start = start or StartingPoint(states.initial(run.program), [])
        if self.folder is not None:
            self.checkpoints = Checkpoints(
                self.folder,
                streams=run.program.model.bytes > LARGE_BYTES,
                keep_every=run.settings.keep_every,
                start=int(start.state.step),
            )
        return start


def _check_dtype(run: Run) -> None:
    if run.config.scale_float16_loss and precision.uses_float16(run.program.objective):
        raise ConfigError(
            "the model's dtype is float16, but peers do not scale the loss, so small gradients "
            f"would become zero; use float32 ({flag(setting('model.dtype'))}=float32) or bfloat16, "
            f"or scale the loss yourself and set {setting('scale_float16_loss')}=False"
        )


def _check_unfinished(run: Run, peer: Peer) -> None:
    """Refuses a newcomer to a finished run, whose data and initial weights would have no effect."""
    if peer.is_late and run.settings.check_workdir:
        raise ConfigError(
            f"the run {peer.options.run!r} on the hub has already ended; to train another, set "
            f"{options.RUN} to a new name, or to get its model, set "
            f"{setting('check_workdir')}=False"
        )
