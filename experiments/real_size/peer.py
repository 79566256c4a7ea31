"""One real peer whose steps sleep, as if a GPU took them: peer.py RECORD STEP_SECONDS FLAGS...

It runs `jaxdec train FLAGS`, and writes its clocks at the start of each round to the file RECORD.
It also works with commit 640ccc7, so it imports nothing else of this study.
"""

import collections
import dataclasses
import functools
import json
import os
import pathlib
import sys
import time
from typing import Any

import psutil

from jaxdec.xla.cpu import memory


def main(record: str, step_seconds: float, flags: list[str]) -> None:
    memory.keep_freed()  # As `jaxdec train` does, before NumPy starts threads.
    import jax
    import numpy as np

    from jaxdec import cli
    from jaxdec.contrib.peers.engine.outputs import Outputs
    from jaxdec.contrib.peers.engine.replica import BaseLearner
    from jaxdec.contrib.peers.protocol.peer import Peer

    spent = collections.defaultdict[str, float](float)
    found: dict[str, Any] = {"rounds": [], "live_bytes": 0}
    hub = psutil.Process(int(os.environ["HUB_PROCESS"]))

    def timed(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def wrapper(*arguments: Any) -> Any:
            began = time.monotonic()
            began_cpu = time.thread_time()
            try:
                return method(*arguments)
            finally:
                spent[name] += time.monotonic() - began
                spent[f"{name} cpu"] += time.thread_time() - began_cpu

        setattr(owner, name, wrapper)

    @functools.cache
    def side_process() -> psutil.Process:
        (child,) = psutil.Process().children()
        return child

    def write_record() -> None:
        pathlib.Path(f"{record}.new").write_text(json.dumps(found))
        os.replace(f"{record}.new", record)

    def count_live_arrays() -> None:
        sizes = {x.unsafe_buffer_pointer(): x.nbytes for x in jax.live_arrays() if x.size > 1000}
        found["live_bytes"] = max(found["live_bytes"], sum(sizes.values()))

    def journal(self: Outputs, event: str, write: Any = Outputs.journal, **fields: Any) -> None:
        if event == "round":
            clocks = {
                "round": fields["round"],
                "blocked": time.monotonic() - spent["train"] - spent["wait"],
                "waiting": spent["wait"],
                "training_thread": time.thread_time() - spent["train cpu"],
                "process": time.process_time() - spent["train cpu"],
                "side_process": sum(side_process().cpu_times()[:2]),
                "hub": sum(hub.cpu_times()[:2]),
            }
            found["rounds"].append(clocks)
            write_record()
        if "WHOLE_LIFE" in os.environ:
            count_live_arrays()
        write(self, event, **fields)

    move = jax.jit(lambda x: x - 1e-3 * jax.numpy.abs(x) * (1 + os.getpid() % 7), donate_argnums=0)

    def step(self: Any, *_: Any) -> dict[str, Any]:
        """The parameters move only at first, so that later steps take no CPU time."""
        began = time.monotonic()
        if self._taken < 2:
            params = jax.block_until_ready(jax.tree.map(move, self.current.params))
            self.current = dataclasses.replace(self.current, params=params)
            found["parameters"] = sum(x.size for x in jax.tree.leaves(params))
            found["state_bytes"] = sum(x.nbytes for x in jax.tree.leaves(self.current))
        time.sleep(max(began + step_seconds - time.monotonic(), 0))
        return {"train/loss_nodes": np.ones(1), "train/gradient_norm_nodes": np.ones(1)}

    def evaluate(self: Any, step: int) -> None:
        self._context.log.evaluation(step, {"consensus_distance": 0.0, "bytes_sent_per_node": 0})

    timed(BaseLearner, "train")
    timed(Peer, "wait")
    for owner, name, replacement in [
        (BaseLearner, "_dispatch", step),
        (Outputs, "_evaluate", evaluate),
        (Outputs, "journal", journal),
    ]:
        setattr(owner, name, replacement)
    if "WHOLE_LIFE" in os.environ:
        from jaxdec.contrib.peers.protocol.joining import Joiner

        # The run is so young that a joiner would apply its rounds instead of copying the state.
        setattr(Joiner, "_has_first_state", lambda *_: False)  # noqa: B010
    sys.argv = ["jaxdec", "train", *flags]
    try:
        cli.main()
    finally:
        write_record()


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), sys.argv[3:])
