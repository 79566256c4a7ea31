"""Times sweeps on Fashion-MNIST beside the same in plain JAX. It needs idle cores."""

import tempfile
from typing import Any

from experiments import study
from experiments.cost import timing
from experiments.cost.whole_studies import REPEATS, SIDES, ratios_table, time_process

MODELS = "mlp", "cnn"


def measure(side: str, model: str) -> dict[str, Any]:
    """Times one side's process."""
    with tempfile.TemporaryDirectory() as folder:
        command = ["experiments.cost.image_sweeps_plain", model]
        if side == "jaxdec":
            config = timing.FOLDER / f"image_sweeps_jaxdec.py:{model}"
            command = ["jaxdec", "sweep", f"--config={config}", f"--workdir={folder}/runs"]
        return {"side": side, "study": model} | time_process(command, folder)


def tables() -> dict[str, str]:
    """Returns the README's table."""
    return {"image_sweeps": ratios_table(timing.read("image_sweeps"), MODELS)}


def main() -> None:
    """Runs the study, and rewrites its results and its table."""
    lines = [measure(side, model) for _ in range(REPEATS) for model in MODELS for side in SIDES]
    timing.write("image_sweeps", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main()
