"""Audits the device memory and compile time of the Llama recipes on 32 H100s.

Run: python -m experiments.large_models.run   (pip install 'jaxdec[audit-cuda]')

No GPU is used, and no model is allocated. Audits that are in results.jsonl are skipped.
"""

import pathlib
import time
from typing import Any

from configs import llama
from experiments.study import markdown, read_lines, report, write_lines
from jaxdec.planning.audit import audit, targets
from jaxdec.planning.audit.report import to_json

HERE = pathlib.Path(__file__).parent
TARGET = "cuda:h100:4x8"
STAGES = ("initialization", "step", "evaluation")
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    **{f"llama:{size}": (size, {}) for size in llama.SIZES},
    **{
        f"{layers} layers, {'scanned' if scan else 'unrolled'}": (
            "1b",
            {"model.layers": layers, "model.scan_layers": scan},
        )
        for layers, scan in ((2, False), (8, False), (2, True), (32, True))
    },
}


def measure(name: str) -> dict[str, Any]:
    """Audits every stage and round of a recipe, or one step of a recipe with overrides."""
    size, overrides = CASES[name]
    config, target = llama.get_config(size), targets.find(TARGET)
    config.update_from_flattened_dict(overrides)
    start = time.process_time()
    phases = [0] if overrides else None
    line = to_json(audit(config, target, phases, compares=False, all_stages=not overrides))
    for phase in line["phases"]:
        del phase["collectives"]
    return {"name": name, "cpu_s": time.process_time() - start} | line


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    lines = read_lines(HERE)
    columns = [f"{name}, GB" for name in ("state", *STAGES, "gossip", "exposed gossip")]
    return {
        "memory": markdown(
            ["recipe", *columns, "exposed, ms of step"],
            [_memory(line) for line in lines if line["memory"]],
        ),
        "depth": markdown(
            ["model", "CPU seconds"],
            [[line["name"], f"{line['cpu_s']:.0f}"] for line in lines if not line["memory"]],
        ),
        "public_models": _as_recorded("public_models"),
    }


def _as_recorded(name: str) -> str:
    lines = read_lines(HERE, f"{name}.jsonl")
    return markdown(list(lines[0]), [list(map(str, line.values())) for line in lines])


def _memory(line: dict[str, Any]) -> list[str]:
    memory, phases = line["memory"], line["phases"]
    sizes = [memory["state"], *(memory["peaks"][stage] for stage in STAGES)]
    sizes += [max(p[key] for p in phases) for key in ("gossip_bytes", "exposed_gossip_bytes")]
    exposed, step = (
        1e3 * max(p["predicted"][key] for p in phases) for key in ("exposed_s", "step_s")
    )
    return [line["name"], *(f"{size / 1e9:.3g}" for size in sizes), f"{exposed:.1f} of {step:.0f}"]


def main() -> None:
    lines = read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    for name in CASES:
        if all(line["name"] != name for line in lines):
            lines.append(measure(name))
            write_lines(HERE, lines)
    report(HERE, tables())


if __name__ == "__main__":
    main()
