"""Divides a host's cores among the readers of its processes, and advises if they are too slow."""

import os
import re
from typing import Any

import jax
import numpy as np

from jaxdec.data import prefetch
from jaxdec.data.dataset import in_whole
from jaxdec.data.vision.stored_images import Crop, StoredImages
from jaxdec.distributed import launchers
from jaxdec.xla.simulation import per_node

# Each worker takes a few hundred megabytes, and a container may see far more cores than it gets.
MAX_WORKERS_PER_DEVICE = 16


def budget(workers: int | None, shards: tuple[bool, ...] = (True,)) -> prefetch.Budget:
    """Returns what this process may use to read batches, given `config.data.workers`.

    `shards` are the parts of a node's batch that it needs. See `Placement.own_shards`.
    """
    # A launcher may bind each process to its own cores, but `jaxdec launch` and torchrun do not.
    of_torchrun = "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("LOCAL_WORLD_SIZE")
    own = per_node.cores() // int(os.environ.get(launchers.LAUNCHED) or of_torchrun or 1)
    share = (os.cpu_count() or 1) // _processes_on_host()
    most = MAX_WORKERS_PER_DEVICE * jax.local_device_count()
    return prefetch.Budget(workers, min(own, share, most), shards=shards)


def remedy(train: Any) -> str:
    """Returns what to do if a run waits for the training examples `train`."""
    source, _ = in_whole(train, np.zeros(0, int))
    decoder = source.decoder if isinstance(source, StoredImages) else None
    if isinstance(decoder, Crop) and decoder.max_side is None:
        return (
            "prepare the image files in another --data_dir with --max_side=500, which loads up to "
            "twice as fast, or use more cores or a faster disk"
        )
    return (
        "set data.workers to read a dataset in several processes, use more cores or a faster disk, "
        "or let your iterator prefetch its batches"
    )


def _processes_on_host() -> int:
    of_mpi = "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PALS_LOCAL_SIZE"
    # Slurm comes last, because one of its tasks may be mpirun or torchrun.
    for name in (*of_mpi, "LOCAL_WORLD_SIZE", "SLURM_STEP_TASKS_PER_NODE"):
        if count := re.match(r"[1-9]\d*", os.environ.get(name, "")):  # Slurm writes "4(x2)".
            return int(count[0])
    return 1
