"""Imitates a training process without JAX. Files in its folder say what happens to it.

`fail-HOST` makes a host fail while it starts, and `invalid` makes all fail. `diverge` ends each
attempt after a step, `rigid` turns elastic off, `too-few` refuses two hosts, `kill-HOST` kills a
process once, and `finish` ends the run.
"""

import os
import pathlib
import signal
import sys
import time

from jaxdec.distributed import job_file
from jaxdec.errors import ConfigError

exists = os.path.exists


def main():
    host = os.environ["HOST"]
    signal.signal(signal.SIGUSR1, lambda *_: sys.exit(75))
    ended = pathlib.Path(f"ended-{os.environ['JAXDEC_JOB_TOKEN']}")
    if exists("invalid") or exists(f"fail-{host}"):
        sys.exit(2)
    job_file.tell(connected=False)
    while exists("fail-c") and os.environ["JAXDEC_JOB_FILE"] == job_file.ALL_HOSTS:
        time.sleep(0.05)  # The others wait for that host to connect.
    job_file.tell(connected=True)
    connected = ended.with_suffix(".connected")
    if host == "a":
        connected.touch()
    while not connected.exists():
        time.sleep(0.05)
    try:
        job_file.check_hosts(elastic=not exists("rigid"))
    except ConfigError:
        sys.exit(2)
    if exists("too-few") and os.environ["JAXDEC_JOB_FILE"] == job_file.SOME_HOSTS:
        sys.exit(2)
    job_file.tell(step=10, saved=10)
    while not exists("finish"):
        if exists(f"kill-{host}"):
            os.remove(f"kill-{host}")
            ended.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if exists("diverge") or ended.exists():
            sys.exit(1)
        time.sleep(0.05)


if __name__ == "__main__":
    main()
