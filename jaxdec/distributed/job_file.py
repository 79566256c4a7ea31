"""What a job file tells its processes, and their messages to the one for Open MPI.

That job file reads their standard error. This module does not import JAX, so that the program that
restarts a job can use it.
"""

import json
import os
from typing import Any

from jaxdec.errors import ConfigError, print_error, setting

# The job file sets this to "once". With MIN_HOSTS, it is one of the two values below.
VARIABLE = "JAXDEC_JOB_FILE"
ALL_HOSTS, SOME_HOSTS = "all-hosts", "some-hosts"
JOB_ID, RESTART_COUNT = "JAXDEC_JOB_ID", "JAXDEC_RESTART_COUNT"  # As Slurm's, for other jobs.
PREFIX = "jaxdec tells the job file "


def announce_exit(code: int) -> None:
    """Makes the job file end the job. mpirun would wait 15 minutes for an unreachable host."""
    print_error(f"jaxdec exits with {code}; mpirun may still wait for unreachable hosts")


def announce_failure(code: int) -> None:
    """Like `announce_exit`, but prints nothing unless the job file has started this process."""
    if VARIABLE in os.environ:
        announce_exit(code)


def tell(**facts: Any) -> None:
    """Passes facts about this attempt to `launch.attempt`, if the job is to be restarted."""
    is_first = os.environ.get("OMPI_COMM_WORLD_RANK") == "0"
    if is_first and os.environ.get(VARIABLE) in (ALL_HOSTS, SOME_HOSTS):
        print_error(PREFIX + json.dumps(facts))


def check_hosts(*, elastic: bool) -> None:
    """Raises a `ConfigError` if the job lacks some of its hosts, and the run needs all of them."""
    tell(elastic=elastic)
    if not elastic and os.environ.get(VARIABLE) == SOME_HOSTS:
        raise ConfigError(
            f"{setting('elastic')}=False, so the run waits for all of its hosts; set "
            f"{setting('elastic')}=True to train on those that answer"
        )


def attempt() -> list[str] | None:
    """Returns the name of this job and the number of its restarts, if something restarts it."""
    for name, restarts in ((JOB_ID, RESTART_COUNT), ("SLURM_JOB_ID", "SLURM_RESTART_COUNT")):
        if os.environ.get(name):
            return [os.environ[name], os.environ.get(restarts, "0")]
    return None


def is_restart_of(earlier: list[str] | None) -> bool:
    """Returns whether this job has been restarted since `attempt` returned `earlier`."""
    now = attempt()
    return earlier is not None and now is not None and earlier[0] == now[0] and earlier != now
