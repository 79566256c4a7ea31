"""Runs the README's comparison, and times it against separate calls of `fit`.

Run: python -m experiments.quickstart.run

Writes results.jsonl, speed.jsonl and accuracy.png next to this file, and updates its README.
"""

import contextlib
import pathlib
import re
import time
from typing import Any
from unittest import mock

import jax
import numpy as np
from jax.flatten_util import ravel_pytree

import jaxdec
from experiments.study import markdown, read_lines, report, write_lines

HERE = pathlib.Path(__file__).parent
REPEATS = 2


def time_both(*args: Any, variants: dict[str, Any], seeds: int, **kwargs: Any) -> dict[str, Any]:
    """Times one comparison and the equivalent calls of `fit`, each including compilation."""
    kwargs["verbose"] = False
    start = time.perf_counter()
    study = jaxdec.compare(*args, variants=variants, seeds=seeds, **kwargs)
    middle = time.perf_counter()
    pairs = [
        (study.results[name][seed], jaxdec.fit(*args, seed=seed, **kwargs | overrides))
        for name, overrides in variants.items()
        for seed in range(seeds)
    ]
    end = time.perf_counter()
    gaps = [ravel_pytree(a.params)[0] - ravel_pytree(b.params)[0] for a, b in pairs]
    return {
        "compare": middle - start,
        "fit": end - middle,
        "difference": float(np.abs(gaps).max()),
        "jax": jax.__version__,
    }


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
    speed = [
        [
            f"{x['compare']:.1f}",
            f"{x['fit']:.1f}",
            f"{x['compare'] / x['fit']:.2f}",
            f"{x['difference']:.1g}",
        ]
        for x in read_lines(HERE, "speed.jsonl")
    ]
    header = ["`compare`, s", "12 × `fit`, s", "ratio", "largest difference in a parameter"]
    return {
        "accuracy": markdown(["variant", "test accuracy, %", "MB sent per node"], accuracy),
        "speed": markdown(header, speed),
    }


def main() -> None:
    blocks = re.findall(r"```python\n(.*?)```", (HERE / "../../README.md").read_text(), re.DOTALL)
    names: dict[str, Any] = {}
    with contextlib.chdir(HERE), mock.patch("jaxdec.compare", wraps=jaxdec.compare) as recorded:
        exec("\n".join(blocks), names)
    write_lines(HERE, names["study"].table)
    args, kwargs = recorded.call_args
    write_lines(HERE, [time_both(*args, **kwargs) for _ in range(REPEATS)], "speed.jsonl")
    report(HERE, tables())


if __name__ == "__main__":
    main()
