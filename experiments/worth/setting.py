"""The study's settings, and the exchanges that a link allows with them."""

import dataclasses
import functools
import math

import jax

from experiments.slow_links.setting import STEPS, message_bytes, parameters
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.algorithms.outer import KEEP

UPLOAD_STEPS = {"fast": 8, "home": 43}  # The time to upload the model in int8.
DOWNLINK = 5  # As a multiple of the uplink.


@dataclasses.dataclass(frozen=True)
class Cell:
    """A row of the study, which is tuned on its own.

    Attributes:
      method: "single", "exact", "gossip", "sparse" or "all-reduce".
      machines: The number of nodes. For "single", the multiple of the groups' time that it gets.
      link: A key of `UPLOAD_STEPS`, or "" for a single machine.
      optimizer: The name of the inner optimizer.
    """

    method: str
    machines: int
    link: str = ""
    optimizer: str = "muon_adamw"

    @property
    def nodes(self) -> int:
        return 1 if self.method == "single" else self.machines

    def transfers(self) -> tuple[float, float]:
        """Returns the steps that exchanging the whole model spends uploading and downloading."""
        n, upload = self.nodes, UPLOAD_STEPS.get(self.link, 0)
        if self.method == "gossip":  # Between reachable nodes, so downloading adds no time.
            return upload, 0
        if self.method == "sparse":
            upload *= message_bytes(KEEP) / message_bytes("int8")
            return upload, (n - 1) * upload / DOWNLINK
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
    """

    rate: float
    momentum: float
    warmup: float
    accumulate: int = 1
    every: int = 1
    fragments: int = 1
    outer_rate: float = 1.0
    outer_momentum: float = 0.0


def steps(cell: Cell, setting: Setting) -> int:
    """Returns the number of optimizer steps that fit into the time of a run."""
    if cell.method == "all-reduce":  # It waits for its transfers.
        return int(STEPS / (setting.accumulate + sum(cell.transfers())))
    return STEPS * cell.machines // cell.nodes // setting.accumulate


def schedule(cell: Cell, setting: Setting) -> SyncSchedule | None:
    """Returns the exchanges, or None if nodes would have to wait for the link.

    The delay covers all transfers of the largest fragment, one after another.
    """
    if cell.method in ("single", "all-reduce"):
        return SyncSchedule(setting.every)
    up, down = (x / setting.accumulate for x in cell.transfers())
    delay = math.ceil(_largest_share(setting.fragments) * (up + down))
    if max(up, down, delay, setting.fragments) > setting.every:
        return None
    return SyncSchedule(setting.every, delay, setting.fragments)


@functools.cache
def _largest_share(fragments: int) -> float:
    sizes = [x.size for x in jax.tree.leaves(parameters())]
    owners = SyncSchedule(fragments, 0, fragments).assign(parameters())
    totals = [sum(x for i, x in enumerate(sizes) if owners[i] == j) for j in range(fragments)]
    return max(totals) / sum(sizes)
