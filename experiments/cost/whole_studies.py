"""Times studies as researchers write them, beside the same in plain JAX. It needs idle cores."""

import tempfile
from collections.abc import Sequence
from typing import Any

import numpy as np

from experiments import study
from experiments.cost import timing

STUDIES = "noise", "merging", "rates", "cnn", "edges"
SIDES = "plain", "jaxdec"
REPEATS = 3


def time_process(command: Sequence[str], folder: str) -> dict[str, Any]:
    """Times a whole process, whose cache of compiled programs is in the empty `folder`."""
    folders = {"JAX_COMPILATION_CACHE_DIR": f"{folder}/cache", "XDG_STATE_HOME": folder}
    _, seconds, cpu_seconds = timing.run("-m", *command, **folders)
    return {"seconds": seconds, "cpu_seconds": cpu_seconds}


def measure(side: str, name: str) -> dict[str, Any]:
    """Times one side's process."""
    with tempfile.TemporaryDirectory() as folder:
        command = [f"experiments.cost.whole_studies_{side}", name, f"{folder}/runs"]
        if (side, name) == ("jaxdec", "noise"):
            config = timing.FOLDER / "whole_studies_jaxdec.py"
            command = ["jaxdec", "sweep", f"--config={config}", f"--workdir={folder}/runs"]
        return {"side": side, "study": name} | time_process(command, folder)


def ratios_table(lines: Sequence[dict[str, Any]], names: Sequence[str]) -> str:
    """Returns a table with both sides' times in each of the named studies."""
    rows = []
    for name in names:
        found = [[x for x in lines if (x["side"], x["study"]) == (side, name)] for side in SIDES]
        plain, ours = (np.array([x["seconds"] for x in side]) for side in found)
        ratios = ours / plain
        ratio = f"{np.median(ratios):.1f} ({ratios.min():.1f} to {ratios.max():.1f})"
        rows.append([name, f"{np.median(plain):.1f}", f"{np.median(ours):.1f}", ratio])
    return study.markdown(["study", "plain JAX, s", "jaxdec, s", "ratio (range)"], rows)


def tables() -> dict[str, str]:
    """Returns the README's table."""
    return {"whole_studies": ratios_table(timing.read("whole_studies"), STUDIES)}


def main() -> None:
    """Runs the study, and rewrites its results and its table."""
    lines = [measure(side, name) for _ in range(REPEATS) for name in STUDIES for side in SIDES]
    timing.write("whole_studies", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main()
