"""Turns the benchmark's results into the tables of its page."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from experiments import study
from experiments.gpu import cases, workloads

Results = Mapping[str, Mapping[str, Any]]  # By the name of the case.
MISSING = "–"
SHOWN_KERNELS, KERNEL_CHARACTERS = 3, 40


def tables(results: Results) -> dict[str, str]:
    """Returns the tables. They mark the figures of cases that have failed or have not run."""

    def ms(name: str, field: str = "ms") -> float | None:
        times = results.get(name, {}).get(field)
        return statistics.median(times) if times else None

    def step(name: str, field: str = "ms") -> str:
        if (median := ms(name, field)) is None:
            return "failed" if "error" in results.get(name, ()) else MISSING
        times = results[name][field]
        return f"{_digits(median)} ± {_digits((max(times) - min(times)) / 2, median)}"

    def of(workload: str, side: str) -> list[str]:
        line, peak = results.get(name := f"{workload}-{side}", {}), f"{workload}-jaxdec"
        mfu = _ratio(results.get(peak, {}).get("ms_at_peak"), ms(name), "{:.1%}")
        others = (("gigabytes", "{:.1f}"), ("first_step_s", "{:.0f}"))
        return [mfu, *(form.format(line[x]) if line.get(x) else MISSING for x, form in others)]

    def titled(name: str) -> list[str]:
        x = workloads.get(name, any(line["small"] for line in results.values()))
        counts = [x.nodes] * (x.nodes > 1) + [x.rows] + [*x.shape] * (len(x.shape) == 1)
        return [x.title, " × ".join(f"{count:,}" for count in counts)]

    node = [
        [
            *titled(x),
            step(f"{x}-jaxdec"),
            step(f"{x}-torch"),
            _ratio(ms(f"{x}-jaxdec"), ms(f"{x}-torch")),
        ]
        for x in cases.ONE_NODE
    ]
    simulated = []
    for x in cases.SIMULATED:
        others = (f"{x}-torch", "ms"), (f"{x}-torch", "graph_ms"), (f"{x}-one_model", "ms")
        cells = [f"{step(*each)} ({_ratio(ms(f'{x}-jaxdec'), ms(*each))})" for each in others]
        simulated.append([*titled(x), step(f"{x}-jaxdec"), *cells])
    resources = [
        [x.title, *map(" / ".join, zip(of(name, "jaxdec"), of(name, "torch"), strict=True))]
        for name, x in workloads.WORKLOADS.items()
    ]
    features = [
        [
            title,
            titled(x)[0],
            step(name := f"{x}-{variant}"),
            _ratio(ms(name), ms(f"{x}-jaxdec")),
            *of(x, variant)[1:],
        ]
        for (x, variant), (title, _) in cases.FEATURES.items()
    ]
    header = {
        "node": ["model", "batch", "jaxdec, ms", "PyTorch, ms", "ratio"],
        "simulated": [
            "model",
            "nodes × batch",
            "jaxdec, ms",
            "PyTorch loop",
            "its CUDA graph",
            "one model",
        ],
        "resources": ["model", "MFU", "memory, GB", "first step, s"],
        "features": ["with", "model", "ms", "over the plain step", "memory, GB", "first step, s"],
    }
    rows = {"node": node, "simulated": simulated, "resources": resources, "features": features}
    found = {name: study.markdown(header[name], rows[name]) for name in header}
    return {
        "machine": _machines(results),
        **found,
        "sweep": _sweep(results),
        "recipes": _recipe(results.get("llama20m-recipe", {})),
        "kernels": _kernels(results),
    }


def _digits(x: float, like: float | None = None) -> str:
    """Formats a time with as many decimals as give `like`, or the time, three digits."""
    size = x if like is None else like
    return f"{x:.{(size < 10) + (size < 100)}f}"


def _ratio(x: float | None, y: float | None, form: str = "{:.2f}") -> str:
    return form.format(x / y) if x and y else MISSING


def _machines(results: Results) -> str:
    machines = {tuple(x["machine"].values()) for x in results.values()}
    torch = ", ".join(sorted({x["torch"] for x in results.values() if "torch" in x})) or MISSING
    header = ["device", "cores", "Python", "jax", "jaxdec", "torch"]
    return study.markdown(header, [[*map(str, x), torch] for x in sorted(machines)])


def _sweep(results: Results) -> str:
    def cells(x: Mapping[str, Any]) -> list[str]:
        if "error" in x or "seconds" not in x:
            return ["failed" if "error" in x else MISSING, *[MISSING] * 4]
        counts = x.get("processes", 1), x["runs"], x["steps"]
        return [*map(str, counts), f"{x['seconds']:.0f}", f"{3600 * x['runs'] / x['seconds']:,.0f}"]

    sides = {"jaxdec": "lenet-sweep", "PyTorch's CUDA graph": "lenet-torch_sweep"}
    rows = [[title, *cells(results.get(name, {}))] for title, name in sides.items()]
    header = ["with", "processes", "runs", "steps of each", "seconds", "runs per hour"]
    return study.markdown(header, rows)


def _recipe(x: Mapping[str, Any]) -> str:
    def shown(value: float | None, form: str = "{:.0f}") -> str:
        return MISSING if value is None else form.format(value)

    def listed(losses: Sequence[Sequence[float]]) -> str:
        return ", ".join(f"{loss:.2f} ({step})" for step, loss in losses) or MISSING

    first, second = x.get("interrupted_s", {}), x.get("resumed_s", {})
    before = [each for each in x.get("losses", ()) if each[0] <= x["saved"]]
    after = x.get("losses", [])[len(before) :]
    rows = {
        "training tokens in the text": shown(x.get("tokens"), "{:,}"),
        "`jaxdec data prepare tokens`, s": shown(x.get("prepare_s")),
        "`jaxdec train` until its first log, s": shown(first.get("first_log")),
        "from SIGTERM until it has saved and exited, s": shown(first.get("stop"), "{:.1f}"),
        "the step that it saved": shown(x.get("saved")),
        "the resumed run until its first log, s": shown(second.get("first_log")),
        "both runs, s": shown(first["whole"] + second["whole"] if second else None),
        "a step, ms": _digits(x["step_ms"]) if "step_ms" in x else MISSING,
        "training loss (step)": listed(
            [*before[:1], *before[1:][-1:], *after[:1], *after[1:][-1:]]
        ),
        "test loss (step)": listed(x.get("test_losses", ())),
        "`jaxdec export`, s": shown(x.get("export_s")),
        "exported parameters": shown(x.get("parameters"), "{:,}"),
        "checks": "failed" if "error" in x else "passed" if x else MISSING,
    }
    return study.markdown(["figure", "`llama_20m:8`"], [list(row) for row in rows.items()])


def _kernels(results: Results) -> str:
    def listed(slowest: Sequence[tuple[str, float]]) -> str:
        return ", ".join(f"`{x[:KERNEL_CHARACTERS]}` {ms:.2f}" for x, ms in slowest[:SHOWN_KERNELS])

    rows = [
        [each.title, f"{x['kernels']:,}", _digits(x["kernel_ms"]), listed(x["slowest"])]
        for name, each in workloads.WORKLOADS.items()
        if (x := results.get(f"{name}-jaxdec", {})).get("kernels")
    ]
    return study.markdown(["model", "kernels per step", "their sum, ms", "the slowest, ms"], rows)
