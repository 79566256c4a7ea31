"""Compiles a config for a target platform, and reports the expected performance.

The report covers step time, memory, and how much communication overlaps with computation. It
ends with the verdict of `jaxdec plan`. Without --compute_seconds, a step runs at 45 % of the peak.

Run: jaxdec audit --config=configs/NAME.py --target=cuda:h100:2x8

A GPU target is cuda:KIND:HOSTSxDEVICES, where KIND is t4, p100, v100, v100-16gb, a40, l4, a100,
h100, h200, gh200, b200, rtx2080ti, rtx3090, rtx4090, rtx5090 or a6000, and DEVICES is per host. A
TPU target is tpu:KIND:SHAPE, where KIND is v5e, v5p or v6e and SHAPE is the slice shape, AxB or
AxBxC. A CPU target is cpu:DEVICES.
"""

import json
from collections.abc import Sequence

from absl import flags

from jaxdec.console import screen
from jaxdec.distributed import engine_table
from jaxdec.planning.audit import audit, report, targets
from jaxdec.tools import command

TARGET = flags.DEFINE_string("target", None, "The platform to compile for; it need not be present.")
JSON = flags.DEFINE_string("json", None, "Writes the full results to this JSON file.")
TIMELINE = flags.DEFINE_string("timeline", None, "Plots the schedule to this .png file.")
LINK = flags.DEFINE_string(
    "link", None, "Outgoing bandwidth per host (on TPUs, per link), such as 25Gbit/s."
)
COMPUTE = flags.DEFINE_float("compute_seconds", None, "The measured compute time of a step.")


def main(_: Sequence[str]) -> None:
    """Runs the audit. Exits with 2 if the config or the target is invalid."""
    with command.failures():
        json_file, timeline_file = command.output(JSON), command.output(TIMELINE, ".png")
        target = targets.find(str(TARGET.value)).measured(LINK.value, COMPUTE.value)
        found = audit(command.CONFIG.value, target, all_stages=True)
        for table in report.tables(found):
            screen().print(table, "")
        results = report.to_json(found)
        screen().print(results["verdict"], soft_wrap=True)
        for sentence in found.memory.advice if found.memory else ():
            screen().print(sentence, soft_wrap=True)
        if engine_table.row(command.CONFIG.value.engine).uses_hub:
            screen().print("Peers exchange outside this step; jaxdec plan predicts their traffic.")
        if json_file is not None:
            json_file.write_text(json.dumps(results, indent=1))
        if timeline_file is not None:
            report.timeline(found).savefig(timeline_file, dpi=150)


def start() -> None:
    """Parses the command line and runs `jaxdec audit`."""
    command.start(main, str(__doc__), (command.CONFIG, TARGET))


if __name__ == "__main__":
    start()
