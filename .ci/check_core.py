"""Trains through `Nodes` and through the optax transforms, with only JAX and optax installed.

Run: make test-core
"""

import importlib.util
import warnings
from typing import Any

import jax
import numpy as np
import optax

import jaxdec

TARGETS = np.float32([0, 1, 2, 3])  # One for each node.
RATE, STEPS = 0.1, 20


def check(name: str, x: jax.Array) -> None:
    """The mean follows gradient descent, and gossip keeps the nodes near it."""
    np.testing.assert_allclose(np.mean(x), TARGETS.mean() * (1 - (1 - RATE) ** STEPS), rtol=0.01)
    assert np.std(x) < 0.3 * TARGETS.std(), (name, x)
    print(f"jax {jax.__version__}, optax {optax.__version__}: {name} trains without Flax")


def main() -> None:
    """Runs both ways on four CPU devices."""
    assert importlib.util.find_spec("flax") is None
    warnings.simplefilter("error", RuntimeWarning)  # That of a fallback.
    jax.config.update("jax_num_cpu_devices", 4)
    mesh = jaxdec.nodes.make_mesh(4)
    pairs = jaxdec.topology.one_peer_exponential(4, symmetric=True)

    nodes = jaxdec.Nodes(mesh, pairs, "int2")
    step = nodes.jit(lambda x, y: x - RATE * (x - y[0]), lambda x: x, gossip_momentum=0.95)
    x = nodes.stack(np.float32(0))
    for t in range(STEPS):
        x = jax.block_until_ready(step(x, TARGETS, phase=t))
    check("Nodes", x)

    tx = jaxdec.algorithms.decentralize(optax.sgd(RATE), jaxdec.Gossip(pairs))

    def node_step(state: Any, target: jax.Array, *, phase: int) -> Any:
        updates, opt_state = tx.update(state[0] - target, state[1], state[0], phase=phase)
        return state[0] + updates, opt_state

    simulated, on_mesh = jaxdec.nodes.simulate(node_step), jaxdec.nodes.on_mesh(node_step, mesh)
    for name, step in ("simulate", simulated), ("on_mesh", on_mesh):
        state = jaxdec.nodes.stack((np.float32(0), tx.init(np.float32(0))), 4)
        for t in range(STEPS):
            state = jax.block_until_ready(step(state, TARGETS, phase=t))
        check(name, state[0])


if __name__ == "__main__":
    main()
