"""A character-level model of Python code, on eight nodes with two examples per node and step.

Claim: moments that accumulate over windows make up for small local batches (arXiv 2410.11998).
Run: jaxdec train --config=small_batches --workdir=DIR
     data: jaxdec data prepare stdlib
Expect: the mean model has a loss of 2.19 nats per character on 80,000 test sequences, after 30 CPU
    seconds (measured with seed 0 only, jax 0.10.2).
Hardware: any; one CPU core simulates the nodes.

This recipe also shows how to define your own model and loss. The important setting is β₂: with so
few examples per node, 0.98 averages over too few steps.
"""

import jax
import jax.numpy as jnp
import optax
from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _tuning
from jaxdec.recipes.default import ADAM_METHODS

CONTEXT, WIDTH, HIDDEN = 4, 8, 32
CHARACTERS = 128  # ASCII; larger byte values are clipped to 127


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.nodes = 8
    config.batch_size = 2 * config.get_ref("nodes")
    config.steps = 6000
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 10
    config.schedule.end = 0.1

    config.algorithm.name = "accumulated_adamw"
    config.algorithm.learning_rate = 1.6e-2
    config.algorithm.window = 4
    config.algorithm.b2 = 0.999

    config.log_every = 100
    config.eval_every = config.get_oneway_ref("steps")
    config.eval_batch = 10_000
    config.eval_examples = 80_000
    return config


def task(config: ConfigDict) -> jaxdec.Task:
    text = jaxdec.data.load("stdlib", context=CONTEXT)
    model = initial(jax.random.key(config.seed))
    return jaxdec.Task(model=model, loss=loss, train=text.train, test=text.test)


def initial(key: jax.Array) -> dict[str, jax.Array]:
    embed, hidden, head = jax.random.split(key, 3)
    inputs = CONTEXT * WIDTH
    return {
        "embed": jax.random.normal(embed, (CHARACTERS, WIDTH)),
        "hidden": jax.random.normal(hidden, (inputs, HIDDEN)) / inputs**0.5,
        "hidden_bias": jnp.zeros(HIDDEN),
        "head": jax.random.normal(head, (HIDDEN, CHARACTERS)) * 0.1 / HIDDEN**0.5,
        "head_bias": jnp.zeros(CHARACTERS),
    }


def loss(model: dict[str, jax.Array], batch: dict[str, jax.Array]) -> jax.Array:
    """Returns the mean cross-entropy of the character that follows each context, in nats."""
    context, following = (
        jnp.minimum(x, CHARACTERS - 1) for x in (batch["inputs"], batch["labels"][:, -1])
    )
    x = model["embed"][context].reshape(len(context), -1)
    x = jax.nn.relu(x @ model["hidden"] + model["hidden_bias"])
    logits = x @ model["head"] + model["head_bias"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, following).mean()


def sweep(add):
    """Compares the Adam variants at two values of β₂."""
    for b2 in (0.98, 0.999):
        for name, method in ADAM_METHODS.items():
            window = 4 if name == "Accumulated Adam" else None
            run = method | {"algorithm.window": window, "algorithm.b2": b2}
            _tuning.add_tuned(add, _tuning.doubling(2e-3, 5), label=f"{name}, β₂ = {b2}", **run)
