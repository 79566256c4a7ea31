"""Times studies as researchers write them, beside the same in plain JAX. It needs idle cores."""

import tempfile
from typing import Any

import numpy as np

from experiments import study
from experiments.cost import timing

STUDIES = "noise", "merging", "rates", "cnn", "edges"
SIDES = "plain", "jaxdec"
REPEATS = 3


def measure(side: str, name: str) -> dict[str, Any]:
    """Times a whole process, with an empty cache of compiled programs."""
    with tempfile.TemporaryDirectory() as folder:
        command = [f"experiments.cost.whole_studies_{side}", name, f"{folder}/runs"]
        if (side, name) == ("jaxdec", "noise"):
            config = timing.FOLDER / "whole_studies_jaxdec.py"
            command = ["jaxdec", "sweep", f"--config={config}", f"--workdir={folder}/runs"]
        folders = {"JAX_COMPILATION_CACHE_DIR": f"{folder}/cache", "XDG_STATE_HOME": folder}
        _, seconds, cpu_seconds = timing.run("-m", *command, **folders)
    return {"side": side, "study": name, "seconds": seconds, "cpu_seconds": cpu_seconds}


def tables() -> dict[str, str]:
    """Returns the README's table."""
    lines, rows = timing.read("whole_studies"), []
    for name in STUDIES:
        found = [[x for x in lines if (x["side"], x["study"]) == (side, name)] for side in SIDES]
        plain, ours = (np.array([x["seconds"] for x in side]) for side in found)
        ratios = ours / plain
        ratio = f"{np.median(ratios):.1f} ({ratios.min():.1f} to {ratios.max():.1f})"
        rows.append([name, f"{np.median(plain):.1f}", f"{np.median(ours):.1f}", ratio])
    header = ["study", "plain JAX, s", "jaxdec, s", "ratio (range)"]
    return {"whole_studies": study.markdown(header, rows)}


def main() -> None:
    """Runs the study, and rewrites its results and its table."""
    lines = [measure(side, name) for _ in range(REPEATS) for name in STUDIES for side in SIDES]
    timing.write("whole_studies", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main()
