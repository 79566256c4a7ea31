"""The study's settings, and the exchanges that a link allows with them."""

import dataclasses
import functools
import math
from typing import Any

from experiments.slow_links.setting import message_bytes
from experiments.worth import tasks
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.algorithms.outer import KEEP
from jaxdec.training.build import model_of

# The time to upload the model in int8.
UPLOAD_STEPS = {"fast": 8, "distant": 8, "home": 43, "short": 1}
LATENCY_STEPS = {"distant": 2}  # What the round trips of real peers add to the delay.
DOWNLINK = 5  # As a multiple of the uplink.
# Unequal groups: each node's steps per unit of time, and whether its updates arrive in time.
FOUR = ((1.0, True),) * 4
GROUPS = {
    "four alone": FOUR + ((0.0, False),) * 4,  # The same four get the same data in each group.
    "four at half the speed": FOUR + ((0.5, True),) * 4,
    "four at a tenth of the speed": FOUR + ((0.1, True),) * 4,
    "one with a tenth of the uplink": FOUR + ((1.0, False),) + ((0.0, False),) * 3,
    "one at half the speed": (*FOUR, (0.5, True)),
    "one at a tenth of the speed": (*FOUR, (0.1, True)),
}


@dataclasses.dataclass(frozen=True)
class Cell:
    """A row of the study, which is tuned on its own.

    Attributes:
      method: "single", "exact", "gossip", "sparse" or "all-reduce".
      machines: The number of nodes. For "single", the multiple of the groups' time that it gets.
      link: A key of `UPLOAD_STEPS`, or "" for a single machine.
      optimizer: The name of the inner optimizer.
      task: A key of `tasks.TASKS`.
      group: A key of `GROUPS`, or "" for equal nodes.
      weights: How nodes count in an exact average, "work" or "equal".
      recipe: The recipe whose setting it takes, or "" if it is tuned.
    """

    method: str
    machines: int
    link: str = ""
    optimizer: str = "muon_adamw"
    task: str = "stdlib"
    group: str = ""
    weights: str = "work"
    recipe: str = ""

    @property
    def nodes(self) -> int:
        return 1 if self.method == "single" else self.machines

    def transfers(self, wire: str) -> tuple[float, float]:
        """Returns the steps that exchanging the whole model spends uploading and downloading."""
        n, upload = self.nodes, UPLOAD_STEPS.get(self.link, 0)
        if self.group:  # All keep the exchanges of the four fast nodes.
            n = len(FOUR)
        if self.method == "gossip":  # Between reachable nodes, so downloading adds no time.
            return upload, 0
        if self.method == "sparse":
            upload *= message_bytes(KEEP) / message_bytes("int8")
            return upload, (n - 1) * upload / DOWNLINK
        upload *= message_bytes(wire) / message_bytes("int8")
        return (1 + 1 / n) * upload, 2 * upload / DOWNLINK


@dataclasses.dataclass(frozen=True)
class Setting:
    """The tuned values of a run.

    Attributes:
      rate: The peak learning rate of the inner optimizer.
      momentum: Muon's momentum, or β₁ of AdamW.
      warmup: The fraction of the steps over which the rate rises.
      accumulate: The number of batches per step.
      every: The number of local steps H.
      fragments: The number of parts in which the model is sent.
      outer_rate: The outer learning rate η.
      outer_momentum: The outer momentum μ. With μ = 0 and η = 1, one machine has no outer step.
      decay: The name of the learning rate's schedule.
      weight_decay: The decoupled weight decay.
      b1: β₁ of the Adam in `muon_adamw`.
      b2: β₂ of Adam.
      adam_scale: The rate of the Adam in `muon_adamw`, as a multiple of `rate`.
      wire: The format of an exact average's updates, or of an all-reduce.
      embedding_scale: A further factor on the rate of the embeddings in `muon_adamw`.
    """

    rate: float
    momentum: float
    warmup: float
    accumulate: int = 1
    every: int = 1
    fragments: int = 1
    outer_rate: float = 1.0
    outer_momentum: float = 0.0
    decay: str = "cosine"
    weight_decay: float = 0.0
    b1: float = 0.9
    b2: float = 0.999
    adam_scale: float = 1.0
    wire: str = "int8"
    embedding_scale: float = 1.0


def steps(cell: Cell, setting: Setting) -> int:
    """Returns the number of optimizer steps that fit into the time of a run."""
    time = tasks.config_of(cell.task).steps
    if cell.method == "all-reduce":  # It waits for its transfers.
        return int(time / (setting.accumulate + sum(cell.transfers(setting.wire))))
    return time * cell.machines // cell.nodes // setting.accumulate


def schedule(cell: Cell, setting: Setting) -> SyncSchedule | None:
    """Returns the exchanges, or None if nodes would have to wait for the link.

    The delay covers all transfers of the largest fragment, one after another.
    """
    if cell.method in ("single", "all-reduce"):
        return SyncSchedule(setting.every)
    up, down = (x / setting.accumulate for x in cell.transfers(setting.wire))
    parts = SyncSchedule(setting.fragments, fragments=setting.fragments)
    delay = math.ceil(parts.largest_share(_parameters(cell.task)) * (up + down))
    delay += LATENCY_STEPS.get(cell.link, 0)
    if max(up, down, delay, setting.fragments) > setting.every:
        return None
    return SyncSchedule(setting.every, delay, setting.fragments)


@functools.cache
def _parameters(task: str) -> Any:
    return model_of(tasks.config_of(task))[1].params
