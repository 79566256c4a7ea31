"""Audits how gossip overlaps computation for GPT-2 small and ResNet-50 on GPU and TPU clusters.

Run: python -m experiments.overlap.run   (pip install 'jaxdec[audit-cuda,audit-tpu]')

No accelerator is used: every figure comes from a compiler's schedule and a roofline model. The
script appends one line per audit to results.jsonl, skips finished audits, and fills the README's
tables.
"""

import dataclasses
import json
import pathlib
from collections.abc import Callable
from typing import Any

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
H100, V5E = "cuda:h100:2x8", "tpu:v5e:4x4"
# Examples per device, as in the papers' recipes for 16 devices.
EXAMPLES = {"GPT-2 small": 30, "ResNet-50": 64}
# Use the standard models: no vocabulary padding, and 224-pixel images.
PLAIN = {
    "GPT-2 small": {"model.vocabulary_multiple": None},
    "ResNet-50": {"data.crop": None, "algorithm.l2": None, "algorithm.decay": None},
}
ON_TPU = {"GPT-2 small": {"batch_size": 16 * 8, "model.remat": True}, "ResNet-50": {}}
GRAPHS: dict[str, dict[str, Any]] = {
    "ring": {"topology.name": "ring", "topology.local": None},
    "one-peer exponential": {"topology.name": "one_peer_exponential", "topology.local": None},
    "AER, 8 per host": {"topology.local": 8, "mesh.local": 8},
}
ADAM = {"algorithm.name": "decentralized_adamw", "algorithm.window": None}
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
FOUR = {"topology.name": "exponential", "topology.local": None}
MEMORY = (1, 2, 8)  # numbers of microbatches, each with eight examples
SIZES = {16: "2x8", 64: "8x8", 256: "32x8", 1024: "128x8"}
LIMIT = "xla_gpu_experimental_parallel_collective_overlap_limit"
EARLY = "xla_gpu_experimental_collective_start_as_early_as_possible"
COMBINE = "xla_gpu_collective_permute_combine_threshold_bytes"
OWN = f"{EARLY}=false,{LIMIT}=1,{COMBINE}=31457280"  # XLA's defaults
OPTIONS = {
    "XLA's defaults": OWN,
    "early start": f"{OWN},{EARLY}=true",
    "early start, two in flight": f"{OWN},{EARLY}=true,{LIMIT}=2",
    "early start, two in flight, one transfer per chunk": None,
}
LAM_OPTIONS = {
    "XLA's defaults": OWN,
    "one transfer": f"{LIMIT}=2,{COMBINE}=1099511627776",
    "groups of 30 MB, 32 in flight": None,
    "leaf by leaf, 32 in flight": f"{COMBINE}=0",
}
IN_FLIGHT = {"two in flight": f"{LIMIT}=2", "32 in flight": None}


@dataclasses.dataclass(frozen=True)
class Case:
    """The model, target and config overrides of one audit."""

    model: str
    target: str
    overrides: dict[str, Any]
    phases: tuple[int, ...] | None = None  # None: all
    nodes: int = 16

    @property
    def key(self) -> str:
        return json.dumps([self.model, self.target, self.overrides, self.phases], sort_keys=True)

    def config(self) -> ConfigDict:
        config = CONFIGS[self.model].get_config()
        config.nodes = self.nodes
        config.batch_size = self.nodes * EXAMPLES[self.model]
        config.update_from_flattened_dict(PLAIN[self.model])
        config.update_from_flattened_dict(self.overrides)
        return config

    @property
    def baseline(self) -> "Case":
        """The case with the same batch size that uses all-reduce."""
        batch = ("accumulate", "batch_size", "model.remat")
        kept = {field: value for field, value in self.overrides.items() if field in batch}
        return Case(self.model, self.target, kept | ALLREDUCE, None, self.nodes)

    def measure(self) -> dict[str, Any]:
        """Runs the audit, and adds each round's exposed fraction on slow links."""
        target = targets.find(self.target)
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
        } | line


def slow_exposed_share(compiled: Compiled, chip: targets.Chip, load: float = 0.9) -> float:
    """Returns the fraction of a step spent waiting for gossip on slow links between hosts.

    The links are slowed until gossip alone takes the fraction `load` of the compute time. On TPUs,
    all links are slowed.
    """
    now, gossip = compiled.prediction, compiled.schedule.gossip
    between = [each for each in gossip if each.host_bytes or chip.network_rate is None]
    if not between:
        return now.exposed_s / now.step_s
    inside_s = now.transfer_s - sum(seconds(each, chip) for each in between)
    sending_s = load * now.compute_s - inside_s - len(between) * chip.latency
    sent = sum(each.host_bytes if chip.network_rate else each.device_bytes for each in between)
    then = predict(compiled.schedule, chip.leaving_at(sent / sending_s))
    return then.exposed_s / then.step_s


def hidden_cases() -> dict[tuple[str, str, str], Case]:
    found = {}
    for model in CONFIGS:
        for target in (H100, V5E):
            for graph, fields in GRAPHS.items():
                if target == V5E and "mesh.local" in fields:
                    graph, fields = "AER, 4 per host", {"topology.local": 4, "mesh.local": 4}
                fields = fields | ON_TPU[model] if target == V5E else fields
                found[model, target, graph] = Case(model, target, fields)
    return found


def scale_cases() -> dict[tuple[str, int], Case]:
    fields = GRAPHS["one-peer exponential"]
    return {
        (model, n): Case(model, f"cuda:h100:{shape}", fields, (0,), n)
        for model in CONFIGS
        for n, shape in SIZES.items()
    }


def option_cases() -> dict[tuple[str, str], Case]:
    ring, pairs = GRAPHS["ring"], GRAPHS["one-peer exponential"]
    found = {
        (algorithm, name): Case(
            "GPT-2 small",
            H100,
            fields | ({"compiler_options": options} if options else {}),
            nodes=nodes,
        )
        for algorithm, nodes, fields, all_options in (
            ("accumulated Adam", 16, ring, OPTIONS),
            ("DecentLaM", 16, ring | LAM, LAM_OPTIONS),
            ("accumulated Adam, four neighbours", 16, FOUR, IN_FLIGHT),
            *(
                (f"accumulated Adam, {axis}=8", 2, pairs | {axis: 8, "batch_size": 128}, IN_FLIGHT)
                for axis in ("mesh.data", "mesh.model")
            ),
        )
        for name, options in all_options.items()
    }
    found["DecentLaM, AWC", "as Adam's"] = Case(
        "GPT-2 small", H100, ring | LAM | {"algorithm.order": "awc"}
    )
    return found


def memory_cases() -> dict[tuple[str, str, str], Case]:
    graphs = GRAPHS | {"exponential, four neighbours": FOUR}
    found = {}
    for parts in MEMORY:
        batch = {"accumulate": parts, "batch_size": 16 * parts * 8, "model.remat": True}
        for graph, fields in graphs.items():
            case = Case("GPT-2 small", H100, fields | ADAM | batch, _distinct_phases(graph))
            found["GPT-2 small", graph, f"{parts} × 8"] = case
    for graph, fields in {
        "AER, seven neighbours": {},
        "AER, 4 per host": {"mesh.local": 4},
    }.items():
        case = Case("GPT-2 small", "cuda:h100:4x4", fields | ADAM)
        found["GPT-2 small", graph, "2 × 15"] = case
    for graph, fields in graphs.items():
        case = Case("ResNet-50", H100, fields | ADAM, _distinct_phases(graph))
        found["ResNet-50", graph, "1 × 64"] = case
    return found


def _distinct_phases(graph: str) -> tuple[int, ...] | None:
    """Returns the rounds to compile. One-peer rounds differ only in pairing, so one is enough."""
    return (0,) if graph.startswith("one-peer") else None


def all_cases() -> list[Case]:
    """Returns the distinct cases, with the slow TPU compilations last."""
    compared = [*memory_cases().values(), *scale_cases().values()]
    others = [*hidden_cases().values(), *option_cases().values()]
    every = [*compared, *(case.baseline for case in compared), *others]
    distinct = {case.key: case for case in every}
    return sorted(distinct.values(), key=lambda case: case.target.startswith("tpu"))


def tables() -> dict[str, str]:
    """Returns the README's tables for the audits in results.jsonl."""
    lines = {line["key"]: line for line in read_lines(HERE)}

    def rows(cases: dict[Any, Case], columns: Callable[..., list[str]], compares: bool) -> Any:
        found = []
        for name, case in cases.items():
            own = [lines.get(each.key) for each in (case, case.baseline)[: 1 + compares]]
            if None not in own:
                found.append([*map(str, name), *columns(*own)])
        return found

    return {
        "hidden": markdown(
            [
                *("model", "machine", "graph", "rounds", "MB per device", "overlap", "exposed MB"),
                *(
                    "MB per host (minimum)",
                    "exposed, ms of step",
                    "on slow links",
                    "compile time, s",
                ),
                *("GB", "jaxdec"),
            ],
            rows(hidden_cases(), _hidden, compares=False),
        ),
        "scale": markdown(
            ["model", "GPUs", "MB per host", "exposed, ms", "step, ms", "compile time, s"]
            + [f"all-reduce: {what}" for what in ("MB per host", "exposed, ms", "step, ms")],
            rows(scale_cases(), _scale, compares=True),
        ),
        "options": markdown(
            [
                "algorithm",
                "options",
                "transfers",
                "overlap",
                "exposed MB",
                "exposed, ms",
                "GB",
                "jaxdec",
            ],
            rows(option_cases(), _option, compares=False),
        ),
        "memory": markdown(
            [
                *("model", "graph", "examples", "GB", "all-reduce, GB"),
                "difference, in model sizes",
                *("overlap", "exposed, ms of step", "on slow links"),
            ],
            rows(memory_cases(), _memory, compares=True),
        ),
    }


def _ms(entry: dict[str, Any], field: str, digits: int = 2) -> str:
    return f"{1e3 * entry['predicted'][field]:.{digits}f}"


def _exposed(phases: list[dict[str, Any]]) -> str:
    """Formats the exposed time and the step time of the round with the most exposed gossip."""
    worst = max(phases, key=lambda entry: entry["predicted"]["exposed_s"])
    return f"{_ms(worst, 'exposed_s')} of {_ms(worst, 'step_s', 1)}"


def _on_slow_links(phases: list[dict[str, Any]]) -> str:
    return f"{100 * max(entry['slow_exposed_share'] for entry in phases):.1f} %"


def _hidden(line: dict[str, Any]) -> list[str]:
    phases = line["phases"]
    busiest = max(phases, key=lambda entry: entry["host_bytes"])
    return [
        str(len(phases)),
        f"{max(entry['gossip_bytes'] for entry in phases) / 1e6:.1f}",
        f"{100 * min(entry['flops_in_flight_share'] for entry in phases):.1f} %",
        f"{max(entry['exposed_gossip_bytes'] for entry in phases) / 1e6:.1f}",
        f"{busiest['host_bytes'] / 1e6:.1f} ({busiest['least_host_bytes'] / 1e6:.1f})",
        _exposed(phases),
        _on_slow_links(phases),
        f"{max(entry['compile_s'] for entry in phases):.0f}",
        f"{max(entry['peak_memory_bytes'] for entry in phases) / 1e9:.1f}",
        line["jaxdec"],
    ]


def _scale(line: dict[str, Any], baseline: dict[str, Any]) -> list[str]:
    (own,), (other,) = line["phases"], baseline["phases"]
    found = []
    for entry in (own, other):
        found += [f"{entry['host_bytes'] / 1e6:.1f}", _ms(entry, "exposed_s")]
        found += [_ms(entry, "step_s", 1)]
    return [*found[:3], f"{own['compile_s']:.0f}", *found[3:]]


def _option(line: dict[str, Any]) -> list[str]:
    (entry,) = line["phases"]
    return [
        str(sum(entry["counts"]["gossip"].values())),
        f"{100 * entry['flops_in_flight_share']:.1f} %",
        f"{entry['exposed_gossip_bytes'] / 1e6:.1f} of {entry['gossip_bytes'] / 1e6:.1f}",
        f"{_ms(entry, 'exposed_s')} of {_ms(entry, 'step_s', 1)}",
        f"{entry['peak_memory_bytes'] / 1e9:.2f}",
        line["jaxdec"],
    ]


def _memory(line: dict[str, Any], baseline: dict[str, Any]) -> list[str]:
    own = max(entry["peak_memory_bytes"] for entry in line["phases"])
    other = baseline["phases"][0]["peak_memory_bytes"]
    difference = f"{(own - other) / line['parameter_bytes']:+.2f}"
    hidden = f"{100 * min(entry['flops_in_flight_share'] for entry in line['phases']):.1f} %"
    return [
        *(f"{own / 1e9:.2f}", f"{other / 1e9:.2f}", difference, hidden),
        _exposed(line["phases"]),
        _on_slow_links(line["phases"]),
    ]


def main() -> None:
    path = HERE / "results.jsonl"
    done = {line["key"] for line in read_lines(HERE)} if path.exists() else set()
    for case in track([case for case in all_cases() if case.key not in done], "audits"):
        line = case.measure()
        with path.open("a") as file:
            file.write(json.dumps(line) + "\n")
    report(HERE, tables())


if __name__ == "__main__":
    main()
