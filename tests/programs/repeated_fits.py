"""Calls `fit` 30 times, and prints the megabytes of device arrays and of the process after each."""

import gc
import json
import pathlib
import resource

import jax
import numpy as np
import optax

import jaxdec
from jaxdec.xla.cpu import memory


class Experiment:
    """Has 16 MB of data, and is part of a reference cycle once it has run."""

    def __init__(self):
        self.x = np.ones((8000, 500), "f")

    def loss(self, w, x):
        return (x @ w).mean()

    def run(self):
        options = dict(optimizer=optax.sgd(0.1), nodes=2, steps=2, verbose=False)
        self.result = jaxdec.fit(np.ones((500, 500), "f"), self.loss, train=self.x, **options)
        self.itself = self


def resident():
    return int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


if __name__ == "__main__":
    gc.freeze()
    sizes = []
    for _ in range(30):
        Experiment().run()
        sizes.append([sum(x.nbytes for x in jax.live_arrays()) / 1e6, resident() / 1e6])
    assert gc.get_freeze_count() > 10_000, "the program's frozen objects were released"
    assert not memory.keep_freed.cache_info().misses, "the allocator was tuned"
    print(json.dumps(sizes))
