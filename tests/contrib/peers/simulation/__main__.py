import functools
import os
import sys
import tempfile
import time

from jaxdec.contrib.peers.protocol import records
from tests.contrib.peers.simulation.schedules import simulate


def main(kind, first, count="1"):
    failures, seeds = 0, range(int(first), int(first) + int(count))
    for seed in seeds:
        try:
            simulate(kind, seed, trace := [])
        except Exception as error:
            failures += 1
            print(f"seed {seed}: {error!r}", flush=True)
            if len(seeds) == 1:
                raise
        finally:
            for seconds, *words in trace if len(seeds) == 1 else ():
                print(f"{seconds:8.2f}", *words)
    print(f"{failures} of {len(seeds)} schedules failed, in {time.process_time():.0f} CPU seconds")
    return int(failures > 0)


if os.path.isdir("/dev/shm") and "TMPDIR" not in os.environ:  # Each message is a file.
    tempfile.tempdir = "/dev/shm"
records.parse = functools.lru_cache(256)(records.parse)  # All peers read the same documents.
sys.exit(main(*sys.argv[1:]))
