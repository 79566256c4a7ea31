"""Describes a run with a drawn model and optimizer. As a program, it prints that for a seed."""

import inspect
import json
import random
import sys

import jax
import numpy as np
import optax

from jaxdec.identity import record
from jaxdec.trainer import arguments
from tests.support import drawn_models
from tests.support.drawn_models import WIDTH, Layer, Spec

OPTIMIZERS = (
    *(optax.adamw, optax.adafactor, optax.adagrad, optax.lamb, optax.lion, optax.noisy_sgd),
    *(optax.radam, optax.rmsprop, optax.contrib.schedule_free_adamw, optax.contrib.muon),
    *(optax.contrib.prodigy, optax.contrib.ademamix),
)
RNG = np.random.default_rng(0)
TRAIN, TEST = ({k: RNG.normal(size=(32, 2, WIDTH)).astype("f") for k in "xy"} for _ in range(2))


class Drawn:
    def __init__(self, seed):
        rng = random.Random(seed)
        self.form, self.make = rng.choice(["linen", "nnx"]), rng.choice(OPTIMIZERS)
        kinds = [rng.choice(["batch_norm", "codebook"]), rng.choice(drawn_models.KINDS[self.form])]
        layers = (Layer(x, rng.choice([None, "scan", "vmap", "remat"])) for x in kinds)
        self.spec = Spec(tuple(layers), "float32", rate=0.5)
        defaults = {k: x.default for k, x in inspect.signature(self.make).parameters.items()}
        self.options = {k: x for k, x in defaults.items() if isinstance(x, float) and x}
        self.options |= {"learning_rate": 0.02} | ({"key": 0} if "key" in defaults else {})

    def arguments(self, module=drawn_models, options=None):
        """Returns the arguments of `fit`, with the models and losses of `module`."""
        if self.form == "linen":
            found = dict(model=module.LinenModel(self.spec), loss=module.linen_loss)
        else:
            found = dict(model=lambda: module.NnxModel(self.spec), loss=module.nnx_loss)
        found |= dict(train=TRAIN, test=TEST, optimizer=self.make(**options or self.options))
        if any(x.kind == "codebook" for x in self.spec.layers):
            found["learned_state"] = "local"
        return found | dict(nodes=2, topology="complete", batch_size=16, steps=4)


def described(given, like=None):
    """Returns the record that `fit` would save, or compare with the saved record `like`."""
    with jax.numpy_rank_promotion("allow"):
        found = record.run_identity(arguments.parse(**given).build(), like or record.Identity())
    return record.Identity.from_json(json.loads(json.dumps(vars(found))))


if __name__ == "__main__":
    print(json.dumps(vars(described(Drawn(int(sys.argv[1])).arguments() | {"lift": "simulate"}))))
