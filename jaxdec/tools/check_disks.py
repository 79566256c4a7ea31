"""Tells `jaxdec check` whether the hosts share a disk, and how long a save takes if not."""

import tempfile
import time

import jax

from jaxdec import storage
from jaxdec.distributed import hosts
from jaxdec.loop.first_host_store import FirstHostStore
from jaxdec.run.run import Run
from jaxdec.workdir import first_host


def describe(run: Run, folder: storage.Path | None) -> str:
    """Returns a line about the workdir. Without a shared disk, it saves and deletes a state."""
    if folder is None:
        return "add --workdir=DIR to test whether the hosts share it, and to time a save"
    if not hosts.any_process(not first_host.sees(folder)):
        return f"the hosts share {folder}, and save to it in the background"
    store = FirstHostStore(run, folder, has_own_disk=False)  # Refuses what training would.
    state = jax.block_until_ready(run.program.initial_state())
    with (
        tempfile.TemporaryDirectory(dir=folder if store.is_owner else None) as trial,
        store.writer(storage.path(trial)) as checkpoints,
    ):
        began = time.monotonic()
        checkpoints.save(0, state, [])
        seconds = time.monotonic() - began
    return (
        f"the hosts do not share {folder}, so the first keeps it; each save pauses training for "
        f"about {seconds:.1f} s"
    )
