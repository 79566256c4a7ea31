"""Fits a linear model as one peer: python -m tests.programs.peer WORKDIR OPTIONS_AS_JSON.

It saves the model at each evaluation and at the end, beside the workdir's own files.
"""

import json
import pathlib
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdec
from jaxdec.contrib.peers.engine.sparse_replica import SparseReplica
from jaxdec.contrib.peers.protocol import donating

ROWS, NODES = 4, 2
B1, B2 = 7 / 8, 31 / 32  # Exact in float32, where 1 − 0.999 is off by 1e-5.
_RNG = np.random.default_rng(0)
X = _RNG.standard_normal((64, 3)).astype(np.float32)
Y = (X @ [1.0, -2.0, 0.5] + 1 + _RNG.standard_normal(64)).astype(np.float32)
MODEL = {"b": np.zeros((), np.float32), "w": np.zeros(3, np.float32)}
SETTINGS = dict(nodes=NODES, batch_size=NODES * ROWS, local_steps=6, delay=2, fragments=2)


def loss(model, batch):
    return jnp.mean((batch["x"] @ model["w"] + model["b"] - batch["y"]) ** 2)


def rate(step):
    return 0.05 / (1 + step * 0.02)


def fit(loss=loss, **options):
    given = (
        dict(train={"x": X, "y": Y}, optimizer=optax.adam(rate, B1, B2), engine="peers") | SETTINGS
    )
    return jaxdec.fit(options.pop("model", MODEL), loss, **given | options)


def main():
    folder = pathlib.Path(sys.argv[1])

    def keep(progress):
        np.savez(folder / f"model_{progress.step}.npz", **progress.model)
        time.sleep(0.05)
        return (folder.parent / "stop").exists()

    def encode_late(replica, round_, fragment, encode=SparseReplica.start_exchange):
        time.sleep(1.5 * (folder.parent / "late").exists())
        return encode(replica, round_, fragment)

    SparseReplica.start_exchange = encode_late
    donating.SHARED_BYTES = 0  # So that members share the upload of even this state.
    model = jax.tree.map(lambda x: x.astype(jnp.result_type(float)), MODEL)
    result = fit(model=model, workdir=folder, callbacks=[keep], **json.loads(sys.argv[2]))
    np.savez(folder / "final.npz", **result.model)


if __name__ == "__main__":
    main()
