"""The rows of the study, and the command that trains each within its time and its link."""

import dataclasses
import math

from experiments.slow_links.setting import message_bytes
from experiments.worth.tasks import TASKS, Flags
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.algorithms.outer import KEEP

UPLOAD_STEPS = {"fast": 8, "home": 43, "short": 1}  # The time to upload the model in int8.
DOWNLINK = 5  # As a multiple of the uplink.
TUNING_SEED, SEEDS = 0, (1, 2, 3)

_ALONE = {"nodes": 1, "wire_dtype": None}
METHODS: dict[str, Flags] = {
    "single": _ALONE,
    "exact": {},
    "gossip": {"topology.name": "one_peer_exponential", "outer.name": "nesterov"},
    "sparse": {"outer.name": "sparseloco", "wire_dtype": None},
    # An all-reduce without rounding equals one node that gets all batches.
    "all-reduce": _ALONE | {"local_steps": None, "outer.name": "nesterov"},
}
_MUON_ONLY = ("algorithm.momentum", "algorithm.adam_scale", "algorithm.embedding_scale")
OPTIMIZERS: dict[str, Flags] = {
    "Muon": {"algorithm.name": "muon_adamw"},
    "AdamW": {"algorithm.name": "decentralized_adamw"} | dict.fromkeys(_MUON_ONLY),
}


@dataclasses.dataclass(frozen=True)
class Row:
    """A row of the study, which is tuned on its own.

    Attributes:
      method: A key of `METHODS`.
      machines: The number of nodes. For "single", its time as a multiple of a node's batches.
      link: A key of `UPLOAD_STEPS`, or "" for a single machine.
      wire: The format of the messages, except sparse ones.
      optimizer: A key of `OPTIMIZERS`.
      task: A key of `TASKS`.
      counts: What a single machine's time counts, "batches" or "FLOPs".
    """

    method: str
    machines: int
    link: str = ""
    wire: str = "int2"
    optimizer: str = "Muon"
    task: str = "stdlib"
    counts: str = "batches"

    @property
    def nodes(self) -> int:
        return 1 if self.method == "single" else self.machines

    def transfers(self) -> tuple[float, float]:
        """Returns the steps that exchanging the whole model spends uploading and downloading."""
        form = KEEP if self.method == "sparse" else self.wire
        upload = UPLOAD_STEPS[self.link] * message_bytes(form) / message_bytes("int8")
        if self.method == "gossip":  # Between reachable nodes, so downloading adds no time.
            return upload, 0
        if self.method == "sparse":
            return upload, (self.nodes - 1) * upload / DOWNLINK
        return (1 + 1 / self.nodes) * upload, 2 * upload / DOWNLINK

    def flags(self, tuned: Flags) -> Flags:
        """Returns the flags of a run. The time decides its steps, and the link its delay.

        Raises:
          ValueError: The nodes would have to wait for the link.
        """
        task = TASKS[self.task]
        own = {"nodes": self.nodes, "wire_dtype": self.wire, "batch_size": task.rows * self.nodes}
        flags = task.flags | own | METHODS[self.method] | OPTIMIZERS[self.optimizer] | tuned
        batches = self._batches_per_step(flags)
        if self.method == "single":
            step = batches + self._optimizer_cost() * (self.counts == "FLOPs")
            return flags | {"steps": int(self.machines * task.batches / step)}
        if self.method == "all-reduce":  # It waits for its transfers.
            return flags | {"steps": int(task.batches / (batches + sum(self.transfers())))}
        return flags | {"steps": task.batches // batches, "outer.delay": self._delay(flags)}

    def times(self, flags: Flags) -> dict[str, float]:
        """Returns the time of a run in batches, without and with the optimizer's FLOPs."""
        batches = flags["steps"] * self._batches_per_step(flags)
        batches = batches if self.method == "single" else TASKS[self.task].batches
        with_optimizer = batches + flags["steps"] * self._optimizer_cost()
        return {"batches": batches, "FLOPs": round(with_optimizer, 1)}

    def _batches_per_step(self, flags: Flags) -> int:
        return flags["batch_size"] // (TASKS[self.task].rows * self.nodes)

    def _optimizer_cost(self) -> float:
        return TASKS[self.task].muon_cost if self.optimizer == "Muon" else 0.0

    def _delay(self, flags: Flags) -> int:
        """Returns the steps that all transfers of the largest fragment take, one after another."""
        up, down = (x / self._batches_per_step(flags) for x in self.transfers())
        every, fragments = flags["local_steps"], flags["outer.fragments"]
        schedule = SyncSchedule(every, fragments=fragments)
        delay = math.ceil(schedule.largest_share(TASKS[self.task].model.params) * (up + down))
        if (needed := math.ceil(max(up, down, delay))) > every:
            raise ValueError(f"local_steps={every} is too few for {self}; use at least {needed}")
        return delay


def command(row: Row, flags: Flags) -> list[str]:
    """Returns the arguments of `jaxdec`, without a seed, a workdir and the recipe's own values."""
    task = TASKS[row.task]
    config, words = task.recipe_config(), ["train", f"--config={task.recipe}"]
    # Other fields of the recipes follow the steps and the nodes.
    for field, value in ({"steps": None, "nodes": None} | flags).items():
        if field == "local_steps" or config[field] != value:
            config.update_from_flattened_dict({field: value})
            words.append(f"--config.{field}={value}")
    return words
