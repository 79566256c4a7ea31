"""Runs `jaxdec train`, and records each step's rows: eventful.py KILLED_AT FLAGS...

The process kills itself before the checkpoint of step KILLED_AT is complete.
"""

import json
import os
import signal
import sys

from jaxdec import cli
from jaxdec.loop import step_loop
from jaxdec.workdir.checkpoint import Checkpoints

loader, save = step_loop.loader, Checkpoints.save


def recording_loader(*arguments):
    load = loader(*arguments)

    def record(step, count):
        batch = load(step, count)
        with open(f"rows.{os.getpid()}", "a") as file:
            print(json.dumps([step, batch["inputs"].tolist()]), file=file)
        return batch

    return record


def save_or_die(checkpoints, step, *arguments):
    save(checkpoints, step, *arguments)
    if step == killed_at:
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    killed_at = int(sys.argv.pop(1))
    step_loop.loader, Checkpoints.save = recording_loader, save_or_die
    sys.exit(cli.main())
