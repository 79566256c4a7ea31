"""Runs the project's README, and then the comparison in this study's.

Run: python -m experiments.quickstart.run

Writes results.jsonl and accuracy.png next to this file, and updates its README.
"""

import contextlib
import pathlib
import re
from typing import Any

from experiments.study import markdown, read_lines, report, write_lines

HERE = pathlib.Path(__file__).parent


def tables() -> dict[str, str]:
    """Returns the README's tables, from the stored results."""
    accuracy = [
        [
            row["variant"],
            f"{100 * row['eval/accuracy']:.2f} ± {100 * row['eval/accuracy_sem']:.2f}",
            f"{row['bytes_sent_per_node'] / 1e6:.1f}",
        ]
        for row in read_lines(HERE)
    ]
    return {"accuracy": markdown(["variant", "test accuracy, %", "MB sent per node"], accuracy)}


def main() -> None:
    text = (HERE / "../../README.md").read_text() + (HERE / "README.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    names: dict[str, Any] = {}
    with contextlib.chdir(HERE):
        exec("\n".join(blocks), names)
    write_lines(HERE, names["study"].table)
    report(HERE, tables())


if __name__ == "__main__":
    main()
