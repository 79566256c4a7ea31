"""Prints the functions and rules of JAX that jaxdec has replaced at several moments, as JSON.

With the argument "cudnn", the loss calls cuDNN's attention.
"""

import json
import sys

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.extend import core


def functions_and_rules():
    """Returns what JAX's modules, classes and primitives can call, and their tables of rules."""
    found = {}

    def add(name, members):
        for key, value in list(members.items()):
            if callable(value) or isinstance(key, core.Primitive):
                found[f"{name}[{key}]", key] = value

    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("jax", "jaxlib"):
            add(name, vars(module))
            for key, value in list(vars(module).items()):
                if isinstance(value, type | core.Primitive):
                    add(f"{name}.{key}", vars(value))
                elif isinstance(value, dict) and not key.startswith("__"):
                    add(f"{name}.{key}", value)
                    for platform, table in list(value.items()):
                        if isinstance(table, dict):
                            add(f"{name}.{key}.{platform}", table)
    return found


def main(case):
    before, replaced = functions_and_rules(), {}

    def look(moment):
        now = functions_and_rules()
        names = {key[0] for key, value in before.items() if now.get(key) is not value}
        replaced[moment] = sorted(names.union(replaced.get(moment, ())))

    import jaxdec
    from tests.support import cudnn

    look("importing")
    cudnn.install(pytest.MonkeyPatch())  # It replaces two of JAX's checks.
    before = functions_and_rules()

    def convolution(rngs):
        look("building")
        return nnx.Conv(8, 8, (3, 3), rngs=rngs)

    class Linen(nn.Module):
        @nn.compact
        def __call__(self, x):
            if self.is_initializing():
                look("building")
            return nn.Conv(8, (3, 3))(x)

    def loss(model, x):
        y = model(x)
        if case == "cudnn":
            y = jax.nn.dot_product_attention(*[y.astype(jnp.bfloat16)] * 3, implementation="cudnn")
        return (y.astype(jnp.float32) ** 2).mean()

    x = np.ones((4, 4, 2, 8), np.float32)
    options = dict(train=x, test=x, optimizer=optax.sgd(0.1), nodes=2, batch_size=4, steps=2)
    options |= dict(lift="simulate", verbose=False, callbacks=[lambda _: look("training")])
    jaxdec.fit(convolution, loss, **options)
    if case != "cudnn":
        jaxdec.fit(Linen(), loss, vmapped=False, **options)
    look("finished")
    print(json.dumps(replaced))


if __name__ == "__main__":
    main(sys.argv[1])
