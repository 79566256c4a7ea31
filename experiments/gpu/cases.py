"""The benchmark's parts, and the runs of each."""

from typing import NamedTuple

from experiments.gpu.workloads import WORKLOADS

ONE_NODE = [name for name, x in WORKLOADS.items() if x.nodes == 1]
SIMULATED = [name for name, x in WORKLOADS.items() if x.nodes > 1]
ONE_MODEL = "nodes=1", "topology.name=complete"
AD_PSGD = "engine=async", "clock.enabled=True", "lift=simulate"
# What is added to a workload's run: its title, and its config fields.
FEATURES = {
    ("llama20m", "int2"): ("int2", ["wire_dtype=int2"]),
    ("llama20m", "int4"): ("int4", ["wire_dtype=int4"]),
    ("llama20m", "deterministic"): ("`deterministic=True`", ["deterministic=True"]),
    ("llama20m", "plain_loss"): ("no `fused_loss`", ["disable_passes=fused_loss"]),
    ("resnet20", "deterministic"): ("`deterministic=True`", ["deterministic=True"]),
    ("resnet20", "ad_psgd"): ("simulated AD-PSGD", AD_PSGD),
    ("resnet20", "host_data"): ("no `data_on_device`", ["disable_passes=data_on_device"]),
    ("resnet20", "forward_kernels"): ("no `kernel_gradients`", ["disable_passes=kernel_gradients"]),
    ("resnet20", "single_steps"): ("no `step_loop`", ["disable_passes=step_loop"]),
    ("lenet", "ad_psgd"): ("simulated AD-PSGD", AD_PSGD),
}


class Case(NamedTuple):
    """A run of a module of this folder, with further config fields.

    It gets `shares` times the memory of its workload.
    """

    part: str
    workload: str
    variant: str
    module: str = "with_jaxdec"
    fields: tuple[str, ...] = ()
    shares: int = 1

    @property
    def name(self) -> str:
        return f"{self.workload}-{self.variant}"


def _beside_torch(part: str, workloads: list[str]) -> list[Case]:
    sides = ("torch", "with_torch"), ("jaxdec", "with_jaxdec")
    return [Case(part, name, *side) for name in workloads for side in sides]


CASES = [
    *_beside_torch("node", ONE_NODE),
    *_beside_torch("simulated", SIMULATED),
    *(Case("simulated", name, "one_model", fields=ONE_MODEL) for name in SIMULATED),
    *(Case("features", *key, fields=tuple(fields)) for key, (_, fields) in FEATURES.items()),
    Case("sweep", "lenet", "sweep", "time_sweep"),
    Case("sweep", "lenet", "torch_sweep", "time_torch_sweep", shares=8),
    Case("recipes", "llama20m", "recipe", "time_recipe", shares=2),
]


def select(words: list[str]) -> list[Case]:
    """Returns the cases that some words name, or without words all.

    Raises:
      ValueError: A word names no part, workload, variant or case.
    """
    names = {x: {x.part, x.workload, x.variant, x.name} for x in CASES}
    if unknown := set(words).difference(*names.values()):
        parts = ", ".join(dict.fromkeys(x.part for x in CASES))
        raise ValueError(
            f"{min(unknown)!r} is unknown; name a part ({parts}), a workload "
            f"({', '.join(WORKLOADS)}), or a case such as {CASES[0].name}"
        )
    return [x for x in CASES if not words or names[x].intersection(words)]
