"""One host of the race. It trains the GPT of experiments/token_cost with each method in turn.

run.py starts it on four emulated hosts, with the methods' settings as JSON.
"""

import functools
import json
import sys
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import multihost_utils

import jaxdec
from experiments.slow_links import pacing
from experiments.token_cost import gpt

HOSTS, BATCH, SNAPSHOTS = 4, 64, 24


class Trainer:
    """AdamW under `jax.jit`, or under `jaxdec.Nodes` if there is a `wire_dtype`."""

    def __init__(self, wire_dtype: str | None, steps: int, rate: float, b1: float):
        self._task, self._steps = gpt.task(gpt.get_config()), steps
        self._loss = jax.jit(self._task.loss)
        self._mesh = mesh = jax.sharding.Mesh(jax.devices(), "node")
        schedule = optax.warmup_cosine_decay_schedule(0, rate, steps // 10, steps, rate / 10)
        tx: Any = optax.chain(
            optax.clip_by_global_norm(1.0), optax.adamw(schedule, b1, b2=0.98, weight_decay=0.1)
        )

        def train_step(state: Any, rows: jax.Array) -> Any:
            params, opt_state = state
            gradient = jax.grad(self._task.loss)(params, rows)
            updates, opt_state = tx.update(gradient, opt_state, params)
            return optax.apply_updates(params, updates), opt_state

        self.step: Callable[..., Any]
        self._place: Callable[[Any], Any]
        self._mean: Callable[[jax.Array], jax.Array] = jnp.asarray
        if wire_dtype is None:
            self._place = functools.partial(jax.tree.map, self._put)
            plain = jax.jit(train_step, donate_argnums=0)
            self.step = lambda state, rows, phase: plain(state, rows)
        else:
            pairs = jaxdec.topology.one_peer_exponential(HOSTS, symmetric=True)
            nodes = jaxdec.Nodes(mesh, pairs, wire_dtype)
            if wire_dtype == "int4":
                tx = optax.chain(jaxdec.algorithms.mean_gradients(nodes.gossip), tx)
            else:
                tx = jaxdec.algorithms.decentralize(tx, nodes.gossip)
            self.step, self._place, self._mean = nodes.jit(train_step), nodes.stack, nodes.mean
        self._tx = tx

    def start(self, seed: int) -> "Trainer":
        """Sets the initial state and the batches."""
        config = gpt.get_config()
        config.seed = seed
        task = gpt.task(config)
        self.state = self._place((task.model, self._tx.init(task.model)))
        order = np.random.default_rng(seed).permutation(len(task.train))[: self._steps * BATCH]
        self.batches = [self._put(x, "node") for x in np.split(task.train[order], self._steps)]
        return self

    def _put(self, x: Any, *spec: str) -> jax.Array:
        sharding = jax.NamedSharding(self._mesh, jax.P(*spec))
        return jax.make_array_from_callback(x.shape, sharding, np.asarray(x).__getitem__)

    def warm_up(self, *phases: int | None) -> None:
        """Compiles the steps, without changing the state."""
        for phase in phases:
            copy = jax.tree.map(jnp.copy, self.state)
            jax.block_until_ready(self.step(copy, self.batches[0], phase=phase))

    def test_losses(self, snapshots: list[jax.Array]) -> list[float]:
        rows = self._put(self._task.test, "node")
        return [float(self._loss(self._mean(params), rows)) for params in snapshots]


def compute_seconds(trainer: Trainer) -> list[float]:
    """Times steps that send nothing, in five stretches."""
    trainer.warm_up(None)
    seconds = []
    for batches in np.array_split(range(len(trainer.batches)), 5):
        multihost_utils.sync_global_devices("stretch")
        start = time.perf_counter()
        for t in batches:
            trainer.state = trainer.step(trainer.state, trainer.batches[t], phase=None)
        jax.block_until_ready(trainer.state)
        multihost_utils.sync_global_devices("end")
        seconds.append((time.perf_counter() - start) / len(batches))
    return seconds


def race(trainer: Trainer, mbit: float) -> dict[str, Any]:
    """Trains on a limited link. The snapshots of the model are evaluated afterwards."""
    trainer.warm_up(0, 1)
    steps = len(trainer.batches)
    due = np.linspace(0, steps, SNAPSHOTS + 1).round()[1:].astype(int).tolist()
    pacing.limit(mbit)
    multihost_utils.sync_global_devices("start")
    start, before = time.perf_counter(), pacing.bytes_sent()
    snapshots, seconds = [], []
    for t, rows in enumerate(trainer.batches):
        trainer.state = trainer.step(trainer.state, rows, phase=t)
        if t + 1 in due:
            snapshots.append(jnp.copy(trainer.state[0]).block_until_ready())
            seconds.append(round(time.perf_counter() - start, 3))
    sent = (pacing.bytes_sent() - before) / steps
    multihost_utils.sync_global_devices("end")
    pacing.limit(pacing.UNLIMITED)
    return {"seconds": seconds, "losses": trainer.test_losses(snapshots), "bytes_per_step": sent}


def main() -> None:
    rank, (methods, seeds) = pacing.rank(), json.loads(sys.argv[1])
    jaxdec.initialize(coordinator="10.77.0.1:9999")
    idle = Trainer("bfloat16", steps=500, rate=0.01, b1=0.8).start(seed=0)
    compute = multihost_utils.broadcast_one_to_all(np.float32(compute_seconds(idle))).tolist()
    mbit = 16 * idle.state[0].shape[1] / (2 * float(np.median(compute))) / 1e6
    trainers = {name: Trainer(**settings) for name, settings in methods.items()}
    for seed in seeds:
        for name, settings in methods.items():
            # On CPUs, plain JAX sums float32. On GPUs, it would send half as many bytes.
            own = round(mbit if settings["wire_dtype"] else 2 * mbit, 1)
            line = {"method": name, "seed": seed, "mbit": own, "compute_seconds": compute}
            line |= settings | race(trainers[name].start(seed), own)
            if rank == 0:
                print(json.dumps(line), flush=True)
                print(f"{name}, seed {seed}: {line['seconds'][-1]} s", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
