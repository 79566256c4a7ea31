"""Predicts the steps of gossip, of our all-reduce and of plain JAX on clusters of NVIDIA GPUs.

Run: python -m experiments.overlap.run   (pip install 'jaxdec[audit-cuda]')

No accelerator is used: every figure comes from a compiler's schedule and a roofline model. The
script appends one line per audit to results.jsonl, skips finished audits, and fills the README's
tables.
"""

import dataclasses
import functools
import json
import pathlib
from collections.abc import Callable, Iterable
from statistics import fmean
from typing import Any

import jax
import numpy as np
import optax
from ml_collections import ConfigDict
from rich.progress import track

import jaxdec
from configs import (
    cifar10,
    gpt2_small,
    imagenet_accumulated_adam,
    imagenet_decentlam,
    llama,
    transformer_wmt14,
)
from experiments.overlap import own_model, plain
from experiments.study import in_new_process, markdown, measure_or_run, read_lines, report
from jaxdec.config import spanning
from jaxdec.planning.audit import (
    analyze,
    audit_run,
    build_for,
    peak_seconds,
    targets,
    with_allreduce,
)
from jaxdec.planning.audit.schedule import predict
from jaxdec.planning.runtime import options
from jaxdec.planning.runtime.profile import ModelProfile, Profile
from jaxdec.run.run import Run
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Link
from jaxdec.trainer import arguments

HERE = pathlib.Path(__file__).parent
GBITS = (5, 7, 10, 14, 18, 25, 35, 50, 70, 100, 200, 400, 800, 3200)  # Per host.
SHOWN = (10, 25, 100, 3200)
OFFICE_GBITS = (1, 10)
METHODS = ("gossip", "all-reduce", "plain JAX")
OWN = "your model in `fit`"
OWN_FIELDS = {
    "nodes": 16,
    "batch_size": own_model.ROWS,
    "topology": {"name": "alternating_exponential_ring", "local": 4},
}


@dataclasses.dataclass(frozen=True)
class Row:
    """A config on a cluster. `like` names the row that has its baselines, if that is another."""

    get_config: Callable[[], ConfigDict]
    target: str
    fields: dict[str, Any] = dataclasses.field(default_factory=dict)
    like: str | None = None
    has_unequal_rounds: bool = False


_FAST = functools.partial(gpt2_small.get_config, "fast")
_INT2 = {"wire_dtype": "int2", "algorithm.scale_to_nodes": True, "gossip_momentum": 0.95}
_INT4 = {"wire_dtype": "int4", "algorithm.name": "allreduce", "algorithm.optimizer": "adamw"}
_DELAYED = _INT4 | {"algorithm.delayed": True}
_BY_HOST = {"mesh.data": 8, "accumulate": 1}
_FAST_DECENTLAM = functools.partial(imagenet_decentlam.get_config, "fast")
_EIGHT_HOSTS = "`imagenet_decentlam`, 8 × 8"
_SUMMED = {"algorithm.name": "allreduce", "topology.lazy": False}
ROWS = {
    "`gpt2_small`": Row(gpt2_small.get_config, "a100:4x4"),
    "`gpt2_small:fast`": Row(_FAST, "a100:4x4", like="`gpt2_small`"),
    "`gpt2_small:fast`, int2": Row(_FAST, "a100:4x4", _INT2, "`gpt2_small`"),
    "`gpt2_small:fast`, all-reduce in int4": Row(_FAST, "a100:4x4", _INT4, "`gpt2_small`"),
    "`gpt2_small:fast`, delayed all-reduce in int4": Row(
        _FAST, "a100:4x4", _DELAYED, "`gpt2_small`"
    ),
    "`llama:1b`": Row(llama.get_config, "h100:4x8"),
    "`llama:1b`, bfloat16": Row(
        llama.get_config, "h100:4x8", {"wire_dtype": "bfloat16"}, "`llama:1b`"
    ),
    "`llama:1b`, int2": Row(llama.get_config, "h100:4x8", _INT2, "`llama:1b`"),
    "`llama:1b`, all-reduce in int4": Row(llama.get_config, "h100:4x8", _INT4, "`llama:1b`"),
    "`llama:1b`, delayed all-reduce in int4": Row(
        llama.get_config, "h100:4x8", _DELAYED, "`llama:1b`"
    ),
    "`llama:1b`, 16 hosts, int2": Row(llama.get_config, "h100:16x8", _INT2 | {"nodes": 16}),
    "`llama:1b`, 16 hosts, all-reduce in int4": Row(
        llama.get_config, "h100:16x8", _INT4 | {"nodes": 16}, "`llama:1b`, 16 hosts, int2"
    ),
    "`llama:1b`, 16 hosts, delayed all-reduce in int4": Row(
        llama.get_config, "h100:16x8", _DELAYED | {"nodes": 16}, "`llama:1b`, 16 hosts, int2"
    ),
    "`llama:7b`": Row(functools.partial(llama.get_config, "7b"), "h100:4x8"),
    "`cifar10:resnet20`": Row(functools.partial(cifar10.get_config, "resnet20"), "a100:1x8"),
    "`cifar10:vgg16`": Row(functools.partial(cifar10.get_config, "vgg16"), "a100:1x8"),
    "`imagenet_decentlam`, 1 × 8": Row(imagenet_decentlam.get_config, "a100:1x8"),
    "`imagenet_decentlam`, atc": Row(imagenet_decentlam.get_config, "a100:8x1"),
    "`imagenet_decentlam`, awc": Row(
        imagenet_decentlam.get_config,
        "a100:8x1",
        {"algorithm.order": "awc"},
        "`imagenet_decentlam`, atc",
    ),
    _EIGHT_HOSTS: Row(imagenet_decentlam.get_config, "a100:8x8", _BY_HOST),
    "`imagenet_decentlam:fast`": Row(_FAST_DECENTLAM, "a100:8x8", like=_EIGHT_HOSTS),
    "`imagenet_decentlam:fast`, bfloat16": Row(
        _FAST_DECENTLAM, "a100:8x8", {"wire_dtype": "bfloat16"}, _EIGHT_HOSTS
    ),
    "`imagenet_decentlam:fast`, awc": Row(
        _FAST_DECENTLAM, "a100:8x8", {"algorithm.order": "awc"}, _EIGHT_HOSTS
    ),
    "`imagenet_decentlam:fast`, all-reduce in int4": Row(
        _FAST_DECENTLAM, "a100:8x8", _SUMMED, _EIGHT_HOSTS
    ),
    "`imagenet_decentlam:fast`, delayed all-reduce in int4": Row(
        _FAST_DECENTLAM, "a100:8x8", _SUMMED | {"algorithm.delayed": True}, _EIGHT_HOSTS
    ),
    "`imagenet_accumulated_adam`, 4 × 8": Row(imagenet_accumulated_adam.get_config, "a100:4x8"),
    "`imagenet_accumulated_adam`": Row(
        imagenet_accumulated_adam.get_config, "a100:8x4", {"topology.local": 4}
    ),
    "`transformer_wmt14`": Row(transformer_wmt14.get_config, "a100:4x4"),
    "`transformer_wmt14`, 2 × 4": Row(
        transformer_wmt14.get_config, "a100:2x4", {"nodes": 8}, has_unequal_rounds=True
    ),
    "`transformer_wmt14`, 8 × 4": Row(transformer_wmt14.get_config, "a100:8x4", {"nodes": 32}),
    "`transformer_wmt14`, 16 × 4": Row(transformer_wmt14.get_config, "a100:16x4", {"nodes": 64}),
    "`transformer_wmt14:big`": Row(
        functools.partial(transformer_wmt14.get_config, "big"), "a100:4x4"
    ),
    "`transformer_wmt14:fast`": Row(
        functools.partial(transformer_wmt14.get_config, "fast"), "a100:4x4"
    ),
    OWN: Row(jaxdec.default_config, "a100:4x4"),
}
# These have the flags that jaxdec prints for such hosts.
WORKSTATIONS = {
    f"4 × {n} RTX 4090s": Row(_FAST, f"rtx4090:4x{n}", _INT2 | spanning.layout(_FAST(), 4, n))
    for n in (1, 2)
}


@dataclasses.dataclass(frozen=True)
class Case:
    """One audit, of a key of `ROWS` or `WORKSTATIONS` and one of `METHODS`."""

    model: str
    method: str

    @property
    def row(self) -> Row:
        return (ROWS | WORKSTATIONS)[self.model]

    def config(self) -> ConfigDict:
        config = self.row.get_config()
        config.update_from_flattened_dict(self.row.fields)
        if self.model == OWN:  # `jaxdec plan` reads a config, so it gets the model from its file.
            config.update(OWN_FIELDS)
            config.task.file = own_model.__file__
        if self.method == "all-reduce" and self.model in ROWS:
            config.accumulate = 1  # All these batches fit, and more of the all-reduce overlaps.
        return with_allreduce(config) if self.method == "all-reduce" else config

    def run(self, target: targets.Target) -> Run:
        if self.model != OWN:
            return build_for(self.config(), target)
        task, summed = own_model.task(), {"algorithm": "allreduce", "wire_dtype": "bfloat16"}
        request = arguments.parse(
            task.model,
            task.loss,
            train=task.train,
            optimizer=optax.adamw(1e-3),
            **(summed if self.method == "all-reduce" else {}),
            **OWN_FIELDS,
        )
        return build_for(request.config, target, request.task, request.optimizer)


def measure(model: str, method: str) -> dict[str, Any]:
    """Audits the first round of a case's graph, or averages all rounds if they are unequal."""
    case, is_small = Case(model, method), model in WORKSTATIONS
    target = targets.find(f"cuda:{case.row.target}")
    run = case.run(target)
    line = dataclasses.asdict(case) | {"jax": jax.__version__}
    if method == "plain JAX":
        mesh, seconds = run.program.placement.mesh, peak_seconds(run.program, target)
        steps = [analyze(plain.lower(run), mesh, target, seconds)]
    else:
        phases = run.program.phases if case.row.has_unequal_rounds else run.program.phases[:1]
        found = audit_run(run, target, phases, all_stages=is_small)
        steps = list(found.phases.values())
        line["least_host_bytes"] = fmean(found.least_host_bytes.values())
        if found.memory:
            line["peaks"] = found.memory.peaks

    def seconds_on(chip: targets.Chip) -> float:
        return fmean(predict(x.schedule, chip, x.prediction.compute_s).step_s for x in steps)

    chips = {x: target.chip.leaving_at(x * 1e9 / 8) for x in (OFFICE_GBITS if is_small else GBITS)}
    if is_small:
        line["step_without_pcie_s"] = seconds_on(dataclasses.replace(chips[10], link_rate=np.inf))
    if method == "gossip":
        line["overlap"] = fmean(x.schedule.share_in_flight(x.schedule.gossip) for x in steps)
        line["planned_host_bytes"] = planned_bytes(case.config(), run, target)
    return line | {
        "host_bytes": fmean(x.schedule.host_bytes for x in steps),
        "peak_memory_bytes": max(x.peak_memory for x in steps),
        "compute_s": fmean(x.prediction.compute_s for x in steps),
        "step_s": {x: seconds_on(chip) for x, chip in chips.items()},
    }


def planned_bytes(config: ConfigDict, run: Run, target: targets.Target) -> float:
    """Returns the bytes per host and step that `jaxdec plan` predicts."""
    model = ModelProfile(run.program.model_name, run.program.model.bytes)
    links = {"between": Link(target.chip.leaving_rate), "inside": Link(target.chip.link_rate)}
    profile = Profile("", "spmd", model, Compute(1.0), devices=target.hosts.count(0), **links)
    traffic = options.traffic_of(config, profile)
    found = options.options(profile, config, traffic, config.nodes, steps=5, draws=1)
    return next(each.nic_bytes for each in found if each.is_own)


def cases(model: str) -> list[Case]:
    """Returns a row's audits, in the order of `METHODS`."""
    if model in WORKSTATIONS:  # Plain JAX has no microbatches, and would not fit.
        return [Case(model, method) for method in METHODS[:2]]
    return [Case(model, "gossip"), *(Case(ROWS[model].like or model, x) for x in METHODS[1:])]


def results() -> dict[Case, dict[str, Any]]:
    lines = read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    return {Case(line["model"], line["method"]): line for line in lines}


def tables() -> dict[str, str]:
    """Returns the README's tables for the audits in results.jsonl."""
    steps, traffic, found = [], [], results()
    for model in ROWS:
        lines = [found[case] for case in cases(model)]
        ms = np.array([[1e3 * line["step_s"][str(x)] for x in SHOWN] for line in lines])
        digits = int(ms.min() < 3)
        speedup = ms[1:].min(axis=0) / ms[0]
        steps.append([model, *(_joined(row, digits) for row in ms), _joined(speedup, 2)])
        traffic.append(
            [
                model,
                f"{100 * lines[0]['overlap']:.0f}",
                _joined([line["peak_memory_bytes"] / 1e9 for line in lines], 1),
                _joined([line["host_bytes"] / 1e6 for line in lines], 0),
                *(f"{lines[0][f'{kind}_host_bytes'] / 1e6:.0f}" for kind in ("least", "planned")),
            ]
        )
    header = ["overlap, %", "GB per GPU", "MB per host", "least MB", "planned MB"]
    return {
        "steps": markdown(["config", "its method", *METHODS[1:], "speed-up"], steps),
        "traffic": markdown(["config", *header], traffic),
        "workstations": _workstations(found),
    }


def _workstations(found: dict[Case, dict[str, Any]]) -> str:
    rows = [
        [
            model,
            line["method"],
            str(WORKSTATIONS[model].fields["accumulate"]),
            _joined([1e3 * x for x in line["step_s"].values()], 0),
            f"{100 * (1 - line['step_without_pcie_s'] / line['step_s']['10']):.1f}",
            f"{max(line['peaks'].values()) / 1e9:.1f}",
            f"{line['host_bytes'] / 1e6:.0f}",
        ]
        for model in WORKSTATIONS
        for line in (found[case] for case in cases(model))
    ]
    header = ["microbatches", "ms at 1 / 10 Gbit/s", "PCIe, %", "GB per GPU", "MB per host"]
    return markdown(["hosts × GPUs", "method", *header], rows)


def _joined(values: Iterable[float], digits: int) -> str:
    return " / ".join(f"{x:.{digits}f}" for x in values)


def main() -> None:
    for case in track([case for model in ROWS | WORKSTATIONS for case in cases(model)], "audits"):
        if case not in results():
            line = in_new_process("experiments.overlap.run", case.model, case.method)
            with (HERE / "results.jsonl").open("a") as file:
                file.write(json.dumps(line) + "\n")
    report(HERE, tables())


if __name__ == "__main__":
    measure_or_run(measure, main)
