"""Compares what `jaxdec check` and `jaxdec calibrate` measure with the links and with training.

Run as root: python -m experiments.check.run
"""

import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
from typing import Any

import numpy as np

from experiments import study

HERE = pathlib.Path(__file__).parent
MBITS = 100, 10_000
CONFIG = (
    "--config=quickstart",
    "--config.nodes=4",
    "--config.mesh.data=2",
    "--config.model.hidden=(8192,)",
    "--config.batch_size=256",
    "--config.algorithm.name=decentralized_adamw",
    "--config.steps=70",
    "--config.schedule.warmup_steps=0",
    "--config.log_every=10",
)
SUMMED = "--config.algorithm.name=allreduce", "--config.algorithm.optimizer=adamw"
FLAT = "--config.nodes=8", "--config.mesh.data=1"
DELAYED = "--config.wire_dtype=int4", "--config.algorithm.delayed=True"
METHODS = {
    "all-reduce in bfloat16": (*SUMMED, *FLAT, "--config.wire_dtype=bfloat16"),
    "all-reduce in int4": (*SUMMED, "--config.wire_dtype=int4"),
    "delayed all-reduce in int4": (*SUMMED, *DELAYED),
    "gossip in bfloat16": ("--config.wire_dtype=bfloat16",),
    "gossip in int2": ("--config.wire_dtype=int2",),
}


def on_hosts(mbit: int, command: str, *flags: str) -> str:
    """Runs a command of jaxdec on four emulated hosts with two devices each."""
    cluster = [HERE.parent / "cluster" / "cluster.sh", "4", f"{mbit}mbit"]
    program = [sys.executable, "-m", "jaxdec", command, "--coordinator=10.77.0.1:9999"]
    variables = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "2"}
    variables |= {"COLUMNS": "120", "TTY_COMPATIBLE": "0"}  # mpirun looks like a terminal.
    words = [*cluster, *program, *CONFIG, *flags]
    output = subprocess.check_output(words, env=variables, text=True, timeout=900)
    print(output, flush=True)
    return output


def trained_ms(mbit: int, method: str) -> list[float]:
    """Returns the time per step in each stretch of ten steps, except the first."""
    with tempfile.TemporaryDirectory() as folder:
        on_hosts(mbit, "train", *METHODS[method], f"--workdir={folder}")
        lines = study.read_lines(pathlib.Path(folder), "metrics.jsonl")
    return [1e3 * 256 / x["examples_per_second"] for x in lines if "examples_per_second" in x][1:]


def measure(mbit: int) -> dict[str, Any]:
    text = on_hosts(mbit, "check", "--compare", "--sizes=64,2048", "--repeats=5", "--slow=0.1")
    rates = [8e3 * float(x) for x in re.findall(r"│ +(\d+\.\d+) │$", text, flags=re.MULTILINE)]
    checked = {name: float(x) for name, x in re.findall(r"a step of (.*) takes (\S+) ms", text)}
    with tempfile.NamedTemporaryFile() as profile:
        on_hosts(mbit, "calibrate", f"--out={profile.name}")
        calibrated = json.load(profile)["between"]["bandwidth"] * 8 / 1e6
    trained = {method: trained_ms(mbit, method) for method in METHODS}
    return dict(mbit=mbit, rates=rates, calibrated=calibrated, checked=checked, trained=trained)


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    links, steps = [], []
    for line in study.read_lines(HERE):
        limit = f"{line['mbit']:,}"
        links.append([limit, _range(line["rates"]), f"{line['calibrated']:,.0f}"])
        for name, ms in sorted(line["checked"].items(), key=lambda each: each[1]):
            steps.append([limit, name, f"{ms:.0f}", _range(line["trained"][name])])
    return {
        "links": study.markdown(["limit, Mbit/s", "`check`", "`calibrate`"], links),
        "steps": study.markdown(["limit, Mbit/s", "method", "`check`, ms", "`train`, ms"], steps),
    }


def _range(values: list[float]) -> str:
    return f"{np.median(values):,.0f} ({min(values):,.0f} to {max(values):,.0f})"


def main() -> None:
    if not (HERE / "results.jsonl").exists():
        study.write_lines(HERE, [measure(mbit) for mbit in MBITS])
    study.report(HERE, tables())


if __name__ == "__main__":
    main()
