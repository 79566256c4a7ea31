"""The parts of `jaxdec check` that run training steps."""

import os
import sys
import threading

import jax
import numpy as np

from jaxdec.distributed.watchdog import MainThread
from jaxdec.run.build import build
from jaxdec.run.compiled_step import TrainStep
from jaxdec.run.evaluation.evaluate import consensus_distance
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData

COMPARED_STEPS = 4
# A few steps in bfloat16 or TensorFloat-32 amplify differences in rounding to less than this.
TOLERANCE = 0.02


def difference_without_passes(run: Run, train_step: TrainStep | None = None) -> float:
    """Trains a few steps with `run`, and again with all optimization passes turned off.

    `train_step` is the run's step, if that has been compiled already.

    Returns:
      The largest relative difference in the nodes' losses and gradient norms at any step, and in
      the final consensus distance. It is NaN if one of these is not finite.
    """
    config = run.config.copy_and_resolve_references()
    config.disable_passes = "all"
    without = build(config)
    pairs = zip(
        _measurements(run.program, run.data, train_step),
        _measurements(without.program, without.data),
        strict=True,
    )
    # With all-reduce, the consensus distance is zero up to rounding.
    return float(np.max([np.abs(x - y).max() / max(np.abs(y).max(), 1e-4) for x, y in pairs]))


def try_second_stream(program: Program, run_data: RunData, train_step: TrainStep) -> None:
    """Takes a step of each phase, and ends the process with the exit code 1 if one hangs.

    The limit is `config.watchdog_seconds` for each wait. Compilation does not count.
    """
    main, finished, limit = MainThread(), threading.Event(), program.settings.watchdog_seconds

    def watch() -> None:
        while not finished.wait(min(1.0, limit / 10)):
            if main.waits() > limit:
                print(
                    f"not healthy: a step on two streams has hung for {limit:g} s; set "
                    "--config.disable_passes=second_stream, or raise config.watchdog_seconds if "
                    "a step or NCCL's set-up takes that long",
                    file=sys.stderr,
                    flush=True,
                )
                os._exit(1)  # No exception can interrupt a collective.

    state, batch = (
        train_step.pack(program.initial_state()),
        program.put_batch(next(run_data.batches())),
    )
    threading.Thread(target=watch, daemon=True).start()
    try:
        for phase in dict.fromkeys(program.phases):
            state, _ = jax.block_until_ready(train_step(state, batch, phase=phase))
    finally:
        finished.set()


def _measurements(
    program: Program, run_data: RunData, train_step: TrainStep | None = None
) -> list[np.ndarray]:
    train_step = train_step or program.train_step()
    state = train_step.pack(program.initial_state())
    batches = run_data.batches()
    found = []
    for t in range(COMPARED_STEPS):
        batch = program.put_batch(next(batches))
        state, metrics = train_step(state, batch, phase=program.phases[t % len(program.phases)])
        found += [metrics["train/loss_nodes"], metrics["train/gradient_norm_nodes"]]
        jax.block_until_ready(found)
    params = train_step.unpack(state).params
    distance = jax.jit(consensus_distance, out_shardings=program.placement.replicated)(params)
    return list(map(program.placement.fetch, [*found, distance]))


def hidden_share(exposed: float, alone: float) -> str:
    """Says how much of the gossip overlaps with computation.

    Args:
      exposed: The seconds that gossip adds to a training step.
      alone: The seconds that it adds to an optimizer update, with which it cannot overlap.

    >>> hidden_share(0.001, 0.004)
    'gossip alone takes 4.00 ms: 75 % of it is hidden behind computation'
    """
    if alone <= 0:
        return "gossip alone is too short to measure"
    if exposed < -0.2 * alone:
        return "gossip alone cannot be compared, because timings vary too much; raise --steps"
    share = np.clip(1 - exposed / alone, 0, 1)
    return (
        f"gossip alone takes {1e3 * alone:.2f} ms: {100 * share:.0f} % of it is hidden behind "
        "computation"
    )
