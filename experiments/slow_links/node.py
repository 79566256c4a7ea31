"""Trains the methods named on the command line with engine="host". run.py starts this program."""

import sys

import jax

import jaxdec
from experiments.slow_links import losses, pacing
from experiments.study import read_lines
from jaxdec.training.build import build
from jaxdec.training.run_context import keep_compiled

OPTIONS = (
    "nodes",
    "steps",
    "batch_size",
    "seed",
    "topology",
    "algorithm",
    "schedule",
    "local_steps",
    "outer",
    "wire_dtype",
    "log_every",
    "eval_every",
    "eval_examples",
)


def measure(method: str, tuned: dict[str, float]) -> None:
    """Repeats the first seed's simulated run, with the same initial model and batches."""
    config = losses.config_of(method, seed=losses.SEEDS[0], **tuned)
    run, fields = build(config), config.to_dict()
    seconds: dict[int, list[float]] = {}
    # jaxdec's all-reduce sends float32. On a link twice as fast, it takes as long as bfloat16.
    speedup = 2 if config.algorithm.name == "allreduce" else 1
    steps = pacing.paced(seconds, config.local_steps or 3, config.batch_size // 16, speedup)
    own = run.node_batches([pacing.rank()])
    batches = (jax.tree.map(lambda x: x[0], own[i]) for i, _ in enumerate(steps))
    result = jaxdec.fit(
        run.task.model,
        run.task.loss,
        train=jaxdec.each_node(lambda _: batches),
        test=run.dataset.test,
        engine="host",
        verbose=False,
        **{name: fields[name] for name in OPTIONS},
    )
    pacing.record(method, seconds, loss=result.summary["eval/loss"], model_bytes=run.model.bytes)


if __name__ == "__main__":
    jaxdec.initialize("host")
    keep_compiled()
    for line in read_lines(losses.HERE):
        if line["method"] in sys.argv[1:]:
            measure(line["method"], line["best"])
