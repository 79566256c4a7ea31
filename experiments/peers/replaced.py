"""Measures the loss of the small GPT if one of four peers is replaced in every tenth round.

Run: python -m experiments.peers.replaced SEED [STEPS [WARMUP ...]]     It adds to replaced.jsonl.

The new peer copies another's whole state, or starts its inner optimizer afresh and warms it up. The
peers' real replicas take turns in one process, without a hub, so no figure depends on timing.
"""

import dataclasses
import os
import pathlib
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

import numpy as np

from configs import pretrain
from experiments.study import markdown, mean_and_error, read_lines, write_lines
from jaxdec.contrib.peers.engine import kinds, states
from jaxdec.contrib.peers.engine.batches import batches_of
from jaxdec.contrib.peers.protocol import dense
from jaxdec.contrib.peers.protocol.donating import StateMessageLayout
from jaxdec.contrib.peers.protocol.learner import OuterStep
from jaxdec.loop.run_context import keep_compiled
from jaxdec.run.build import build

HERE = pathlib.Path(__file__).parent
LOCAL_STEPS = 16
EVERY = 10  # Rounds.
WARMUP = pretrain.get_config("1b").outer.join_warmup_steps


def _average(peers: Sequence[Any], momentum: float, is_last: bool) -> None:
    updates = []
    with tempfile.TemporaryDirectory() as folder:
        for peer in peers:
            peer.send(0, [0], path := os.path.join(folder, "update")).result()
            updates.append(np.fromfile(path, np.uint8))
    mean = dense.Mean(peers[0].codec, updates, [1] * len(peers))
    for peer in peers:
        peer.settle(0)
        peer.apply_mean(0, OuterStep(mean, 0, momentum, is_last))


def measure(seed: int, steps: int, warmup: int | None) -> dict[str, Any]:
    """Trains with joiners that warm up for so many steps, or with None, copy everything."""
    config = pretrain.get_config("int2")
    config.update(seed=seed, steps=steps, local_steps=LOCAL_STEPS, lift="simulate")
    config.outer.update(learning_rate=1.0, momentum=0.54, join_warmup_steps=WARMUP)
    batches = batches_of(build(config).data, 0)
    nodes = config.nodes
    config.nodes = 1  # The recipe's batch size follows.
    run = build(config)
    plan = dataclasses.replace(kinds.plan(run.settings), join_warmup_steps=warmup)
    peers: list[Any] = [
        kinds.replica(run.program, states.initial(run.program), "", batches) for _ in range(nodes)
    ]
    layout = StateMessageLayout(plan, peers[0])
    joined_at = dict[int, int]()
    for round_, first in enumerate(range(0, steps, LOCAL_STEPS)):
        if round_ and round_ % EVERY == 0:
            new = round_ // EVERY % nodes
            state = [np.array(x) for x in peers[new - 1].state(layout.parts)]
            (peers[new].load_state if plan.copies_inner else peers[new].load_outer_state)(state)
            joined_at[new] = first
        for node, peer in enumerate(peers):
            for step in range(first, min(first + LOCAL_STEPS, steps)):
                scale = plan.scale(step - joined_at[node]) if node in joined_at else 1.0
                peer.train(node, step, step, scale)
        _average(peers, config.outer.momentum, is_last=first + LOCAL_STEPS >= steps)
    final = peers[0].current
    loss = run.evaluator.create()(final.params, final.statistics, steps)["eval/loss"]
    size = layout.size / sum(x.size for x in peers[0].model())
    found = {"loss": round(float(loss), 5), "bytes_per_parameter": round(size, 2)}
    return {"seed": seed, "steps": steps, "warmup": warmup} | found


def table() -> str:
    lines = sorted(read_lines(HERE, "replaced.jsonl"), key=lambda x: x["seed"])
    whole = np.array([x["loss"] for x in lines if x["warmup"] is None])
    rows = []
    for warmup, name in ((None, "copies everything"), (WARMUP, f"warms up for {WARMUP} steps")):
        own = [x for x in lines if x["warmup"] == warmup]
        losses = np.array([x["loss"] for x in own])
        changes = ", ".join(f"{x:+.2f}" for x in 100 * (losses / whole - 1)) if warmup else ""
        size = f"{own[0]['bytes_per_parameter']:.1f}"
        rows.append([name, size, mean_and_error(losses, 3), changes])
    return markdown(["a joiner", "bytes per parameter", "test loss", "change by seed, %"], rows)


def main(seed: int, steps: int = 960, *warmups: int) -> None:
    keep_compiled()
    for warmup in warmups or (None, WARMUP):
        print(line := measure(seed, steps, warmup), flush=True)
        lines = read_lines(HERE, "replaced.jsonl") if (HERE / "replaced.jsonl").exists() else []
        kept = [x for x in lines if (x["seed"], x["warmup"]) != (seed, warmup)]
        write_lines(HERE, [*kept, line], "replaced.jsonl")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
