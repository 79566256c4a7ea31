"""A peer without JAX, whose steps only sleep: light.py [sparse]. It prints rounds, and runs on."""

import dataclasses
import sys
import time
from typing import Any

import numpy as np

from jaxdec.peers import options
from jaxdec.peers.learner import Arrays
from jaxdec.peers.peer import Peer
from jaxdec.peers.plan import Plan
from jaxdec.peers.rounds import Rounds

BYTES, STEP_SECONDS = 500_000, 0.4
PLAN = Plan(10**5, nodes=1, node_batch_size=1, lengths=(10,), delay=9, checkpoint_every=10**5)


class Light:
    """A learner and an observer. The methods that it lacks do nothing."""

    def __init__(self):
        self.x = np.zeros(BYTES // 4, np.float32)

    def train(self, node: int, index: int, step: int) -> None:
        time.sleep(STEP_SECONDS)

    def metrics(self) -> dict[str, float]:
        return {"loss": 1 / 3, "gradient_norm": 2 / 3}

    def state(self, *_: int) -> Arrays:
        return [self.x]

    start_exchange = model = state

    def update_bytes(self, fragment: int) -> int:
        return BYTES

    def anchor_digest(self, fragment: int) -> str:
        return "0"

    def journal(self, event: str, **fields: Any) -> None:
        if event in ("round", "mixed", "failed"):
            print(event, flush=True)
        for _ in fields["peers"][1:] if event == "applied" else ():
            print("mixed", flush=True)

    def __getattr__(self, name: str) -> Any:
        return lambda *_: False


if __name__ == "__main__":
    with Peer(options.from_environment(None)) as peer:
        Rounds(
            peer,
            dataclasses.replace(PLAN, is_sparse="sparse" in sys.argv),
            learner := Light(),
            learner,
        ).run()
