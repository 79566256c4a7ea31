"""Trains with a workdir on each host's own disk: own_disk.py FIELDS. See disks_test.py."""

import itertools
import json
import os
import signal
import sys
import time

import jax
import numpy as np

import jaxdec
from jaxdec.distributed import transport
from jaxdec.errors import CheckpointError
from jaxdec.loop.store import Store
from jaxdec.workdir.checkpoint import Checkpoints
from tests.programs.mpi_features import MODEL, X, fit, loss


def counting_loss(model, batch):
    """Also reports whose data the batch is from."""
    return loss(model, batch["x"], np.int32(0))[0], {"owner": batch["owner"].mean()}


def batches_of(node, rows=8):
    return itertools.cycle({"x": x, "owner": np.full(rows, node)} for x in X.reshape(-1, rows, 8))


def checked_result(store, result=Store.result):
    """Checks that the engine's state has left the device before the result is read."""
    assert not [x for x in jax.live_arrays() if x.shape == MODEL["a"].shape]
    return result(store)


TRAIN = {"each_node": jaxdec.each_node(batches_of), "iterator": batches_of(0, 24)}

if __name__ == "__main__":
    fields, rank = json.loads(sys.argv[1]), int(os.environ["OMPI_COMM_WORLD_RANK"])
    victim, slow = fields.pop("victim", None), fields.pop("slow", None)
    save, saves = Checkpoints.save, []

    def disturbed_save(self, step, *args):
        """The victim dies in its second save, and the slow rank's first outlasts the timeout."""
        saves.append(step)
        if rank == slow and len(saves) == 1:
            time.sleep(transport.longest_silence(fields["watchdog_seconds"]) + 1)
        if rank == victim and len(saves) == 2:
            time.sleep(1)  # The others finish their parts.
            os.kill(os.getpid(), signal.SIGKILL)
        save(self, step, *args)

    Checkpoints.save = disturbed_save
    Store.result = checked_result
    jaxdec.initialize(engine=fields["engine"])
    if "train" in fields:
        test = itertools.islice(batches_of(0), 4)
        fields |= dict(train=TRAIN[fields["train"]], test=test, loss=counting_loss)
    stop_at = fields.pop("stop_at", np.inf)
    result = fit(**fields, verbose=True, callbacks=[lambda progress: len(saves) >= stop_at])
    held = []
    for node in range(result.summary["nodes"]):
        try:
            held.append(result.node(node) is not None)
        except CheckpointError:
            held.append(False)
    model = jax.tree.map(lambda x: x.tolist(), result.model)
    found = {"model": model, "held": held, "logged": list(result.history.get("train/loss", {}))}
    found["owners"] = list(result.history.get("train/owner", {}).values())
    with open("result.json", "w") as file:
        json.dump(result.summary | found, file)
