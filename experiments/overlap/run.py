"""Audits how gossip overlaps computation for GPT-2 small and ResNet-50 on H100 clusters.

Run: python -m experiments.overlap.run   (pip install 'jaxdec[audit-cuda]')

No accelerator is used: every figure comes from a compiler's schedule and a roofline model. The
script appends one line per audit to results.jsonl, skips finished audits, and fills the README's
table.
"""

import dataclasses
import json
import pathlib
from typing import Any

import jax
from ml_collections import ConfigDict
from rich.progress import track

import jaxdec
from configs import gpt2_small, imagenet_accumulated_adam
from experiments.study import markdown, read_lines, report
from jaxdec.tools.audit import Compiled, audit, targets
from jaxdec.tools.audit.report import to_json
from jaxdec.tools.audit.schedule import predict, seconds
from jaxdec.training.build import build

HERE = pathlib.Path(__file__).parent
CONFIGS = {"GPT-2 small": gpt2_small, "ResNet-50": imagenet_accumulated_adam}
# Examples per device, as in the papers' recipes for 16 devices.
EXAMPLES = {"GPT-2 small": 30, "ResNet-50": 64}
# Use the standard models: no vocabulary padding, and 224-pixel images.
PLAIN = {
    "GPT-2 small": {"model.vocabulary_multiple": None},
    "ResNet-50": {"data.crop": None, "algorithm.l2": None, "algorithm.decay": None},
}
RING = {"topology.name": "ring", "topology.local": None}
ONE_PEER = {"topology.name": "one_peer_exponential", "topology.local": None}
HIERARCHICAL = {"topology.local": 8, "mesh.local": 8}
LAM = {
    "algorithm.name": "decentlam",
    "algorithm.momentum": 0.9,
    # Clipping by the global norm would delay every transfer until all gradients are ready.
    **dict.fromkeys(
        [f"algorithm.{field}" for field in ("window", "b1", "b2", "decay", "clip_norm")]
    ),
}
ALLREDUCE = {
    "algorithm.name": "allreduce",
    "algorithm.optimizer": "adamw",
    "algorithm.window": None,
}
XLA_DEFAULTS = {
    "compiler_options": "xla_gpu_experimental_collective_start_as_early_as_possible=false,"
    "xla_gpu_experimental_parallel_collective_overlap_limit=1,"
    "xla_gpu_collective_permute_combine_threshold_bytes=31457280"
}


@dataclasses.dataclass(frozen=True)
class Case:
    """The model and config overrides of one audit."""

    model: str
    method: str
    overrides: dict[str, Any]
    nodes: int = 16
    phases: tuple[int, ...] | None = None  # None: all

    @property
    def key(self) -> str:
        return json.dumps([self.model, self.nodes, self.overrides, self.phases], sort_keys=True)

    def config(self) -> ConfigDict:
        config = CONFIGS[self.model].get_config()
        config.nodes = self.nodes
        config.batch_size = self.nodes * EXAMPLES[self.model]
        config.update_from_flattened_dict(PLAIN[self.model])
        config.update_from_flattened_dict(self.overrides)
        return config

    def measure(self) -> dict[str, Any]:
        """Runs the audit, and adds each round's exposed fraction on slow links."""
        target = targets.find(f"cuda:h100:{self.nodes // 8}x8")
        found = audit(self.config(), target, self.phases, compares=False)
        line = to_json(found)
        for entry, compiled in zip(line["phases"], found.phases.values(), strict=True):
            del entry["collectives"]
            entry["slow_exposed_share"] = slow_exposed_share(compiled, target.chip)
        del line["allreduce"], line["memory"]
        model = build(self.config(), abstract=True, devices=target.devices).model
        return {
            "key": self.key,
            "parameter_bytes": model.bytes,
            "jaxdec": jaxdec.__version__,
            "jax": jax.__version__,
        } | line


def slow_exposed_share(compiled: Compiled, chip: targets.Chip, load: float = 0.9) -> float:
    """Returns the fraction of a step spent waiting for gossip on slow links between hosts.

    The links are slowed until gossip alone takes the fraction `load` of the compute time.
    """
    now, gossip = compiled.prediction, compiled.schedule.gossip
    between = [each for each in gossip if each.host_bytes]
    if not between:
        return now.exposed_s / now.step_s
    inside_s = now.transfer_s - sum(seconds(each, chip) for each in between)
    sending_s = load * now.compute_s - inside_s - len(between) * chip.latency
    sent = sum(each.host_bytes for each in between)
    then = predict(compiled.schedule, chip.leaving_at(sent / sending_s))
    return then.exposed_s / then.step_s


CASES = [
    Case("GPT-2 small", "ring", RING),
    Case("GPT-2 small", "all-reduce", ALLREDUCE),
    Case("GPT-2 small", "hierarchical", HIERARCHICAL),
    Case("GPT-2 small", "one-peer exponential", ONE_PEER, nodes=1024, phases=(0,)),
    Case("GPT-2 small", "ring, DecentLaM", RING | LAM),
    Case("GPT-2 small", "ring, XLA's default options", RING | XLA_DEFAULTS),
    Case("ResNet-50", "ring", RING),
]


def tables() -> dict[str, str]:
    """Returns the README's table for the audits in results.jsonl."""
    lines = {line["key"]: line for line in read_lines(HERE)}
    header = ["model", "GPUs", "method", "MB per host", "overlap", "exposed, ms of step"]
    rows = [[x.model, f"{x.nodes:,}", x.method, *_columns(lines[x.key]["phases"])] for x in CASES]
    return {"overlap": markdown([*header, "on slow links", "GB"], rows)}


def _columns(phases: list[dict[str, Any]]) -> list[str]:
    """Formats each figure of the round in which it is worst."""
    worst = max((entry["predicted"] for entry in phases), key=lambda x: x["exposed_s"])
    return [
        f"{max(entry['host_bytes'] for entry in phases) / 1e6:.1f}",
        f"{100 * min(entry['flops_in_flight_share'] for entry in phases):.1f} %",
        f"{1e3 * worst['exposed_s']:.2f} of {1e3 * worst['step_s']:.1f}",
        f"{100 * max(entry['slow_exposed_share'] for entry in phases):.1f} %",
        f"{max(entry['peak_memory_bytes'] for entry in phases) / 1e9:.2f}",
    ]


def main() -> None:
    path = HERE / "results.jsonl"
    done = {line["key"] for line in read_lines(HERE)} if path.exists() else set()
    for case in track([case for case in CASES if case.key not in done], "audits"):
        line = case.measure()
        with path.open("a") as file:
            file.write(json.dumps(line) + "\n")
    report(HERE, tables())


if __name__ == "__main__":
    main()
