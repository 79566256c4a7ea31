"""Measures the duration of gradient computations and of transfers between JAX devices."""

import time
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec import nodes
from jaxdec.engines.asynchronous import build
from jaxdec.engines.node import Model, make_gradient_fn
from jaxdec.gossip import exchange
from jaxdec.tools.runtime.fitting import Point
from jaxdec.training.run import Run

IN_A_ROW = 5  # transfers per executable, to amortize the dispatch overhead


def time_gradients(run: Run, steps: int) -> tuple[np.ndarray, np.ndarray]:
    """Times `steps` gradients and optimizer updates on the first local device, in seconds."""
    gradient, update = make_gradient_fn(run), build.make_update_fn(run)
    batch = build.first_batch(run)
    model = Model(run.model.params, run.tx.init(run.model.params), run.model.statistics)
    seconds = np.zeros((2 + steps, 2))
    for step in range(len(seconds)):
        began = time.perf_counter()
        grads = jax.block_until_ready(gradient(0, model, batch, step)[1])
        computed = time.perf_counter()
        jax.block_until_ready(update(grads, model.opt_state, model.params, step))
        seconds[step] = computed - began, time.perf_counter() - computed
    compute, update_seconds = seconds[2:].T
    return compute, update_seconds


def time_transfers(sizes: list[int], repeats: int, inside: bool) -> list[Point]:
    """Times point-to-point transfers (`ppermute`) and all-reduces between devices.

    Args:
      sizes: the message sizes in bytes.
      repeats: the number of measurements per size, of which the median is kept.
      inside: whether to measure between this process's devices, instead of between processes.
    """
    each, count = jax.local_device_count(), jax.device_count()
    devices = jax.local_devices() if inside else jax.devices()
    n = each if inside else count
    mesh = nodes.make_mesh(node=n, devices=devices)
    # On TPUs the mesh follows the torus, so the devices of a process need not be adjacent.
    by_process = np.argsort([device.process_index for device in mesh.devices], kind="stable")
    senders = np.roll(by_process, 1 if inside else each)
    source = tuple(senders[np.argsort(by_process)].tolist())

    def permuted(x: jax.Array) -> jax.Array:
        return exchange(x, source, "node")

    def summed(x: jax.Array) -> jax.Array:
        return x - jax.lax.pmean(x, "node")

    return [
        Point(what, n, size, _seconds(f, mesh, size, repeats))
        for what, f in (("permute", permuted), ("all_reduce", summed))
        for size in sizes
    ]


def _seconds(
    f: Callable[[jax.Array], jax.Array], mesh: jax.sharding.Mesh, size: int, repeats: int
) -> float:
    def repeated(x: jax.Array) -> jax.Array:
        return jax.lax.fori_loop(0, IN_A_ROW, lambda _, x: f(x), x)

    step = nodes.on_mesh(repeated, mesh)
    sharding = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("node"))
    shape = mesh.devices.size, size // 4
    x = jax.jit(lambda: jnp.ones(shape), out_shardings=sharding)()
    x = jax.block_until_ready(step(x))
    seconds = []
    for _ in range(repeats):
        began = time.perf_counter()
        x = jax.block_until_ready(step(x))
        seconds.append(time.perf_counter() - began)
    return float(np.median(seconds)) / IN_A_ROW
