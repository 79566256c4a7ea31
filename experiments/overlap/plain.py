"""The step that one would write without jaxdec: `jax.jit` over a batch that is split on all GPUs.

XLA inserts the all-reduce itself, in bfloat16 where the model computes in that dtype.
"""

import contextlib
from typing import Any
from unittest import mock

import jax
import optax
from flax import nnx

from jaxdec.models import Gpt
from jaxdec.run.run import Run

OPTIONS = {"xla_gpu_enable_latency_hiding_scheduler": True}


def lower(run: Run) -> jax.stages.Lowered:
    """Lowers a step with the run's model and global batch, and with FSDP if the run has it."""
    mesh, model = run.program.placement.mesh, run.program.model
    is_gpt = type(run.task.model) is Gpt
    by_example = jax.NamedSharding(mesh, jax.P(mesh.axis_names))
    everywhere = jax.NamedSharding(mesh, jax.P())
    tx = optax.adamw(1e-3)
    if run.config.algorithm.momentum is not None:
        tx = optax.sgd(0.1, momentum=0.9)
    if run.config.algorithm.clip_norm is not None:
        tx = optax.chain(optax.clip_by_global_norm(1.0), tx)

    def split(x: jax.Array) -> jax.Array:
        return jax.lax.with_sharding_constraint(x, by_example)

    def gathered(w: jax.Array) -> jax.Array:  # Scanned layers have three axes, and stay sharded.
        return jax.lax.with_sharding_constraint(w, everywhere) if w.ndim == 2 else w

    def loss(params: Any, statistics: Any, batch: Any, key: jax.Array) -> Any:
        if not is_gpt:
            value, _, statistics = run.program.objective(
                params, statistics, model.frozen, batch, key, train=True
            )
            return value, statistics
        gpt = model.bind(jax.tree.map(gathered, params), statistics, model.frozen)
        logits = split(gpt.logits(split(gpt.features(batch["inputs"]))))
        targets = jax.nn.one_hot(batch["labels"], logits.shape[-1])
        return optax.softmax_cross_entropy(logits, targets).mean(), statistics

    def step(state: Any, batch: Any, number: jax.Array) -> Any:
        params, statistics, opt_state = state
        gradient = jax.value_and_grad(loss, has_aux=True)
        (value, statistics), grads = gradient(params, statistics, batch, jax.random.key(number))
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), statistics, opt_state), value

    def placed(x: Any) -> jax.ShapeDtypeStruct:
        sharding = everywhere
        if run.program.model_shards > 1 and x.ndim > 1:
            axis = x.shape.index(run.config.model.width) if x.ndim == 3 else 0
            sharding = jax.NamedSharding(mesh, jax.P(*[None] * axis, "model"))
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

    def pooled(x: Any) -> jax.ShapeDtypeStruct:
        nodes, rows, *rest = x.shape
        return jax.ShapeDtypeStruct((nodes * rows, *rest), x.dtype, sharding=by_example)

    opt_state = jax.eval_shape(tx.init, model.params)
    state = jax.tree.map(placed, (model.params, model.statistics, opt_state))
    batch = jax.tree.map(pooled, run.program.abstract_batch(run.program.batch_shapes - 1))
    kept = jax.tree.map(lambda x: x.sharding, state), None
    jitted = jax.jit(step, donate_argnums=0, out_shardings=kept, compiler_options=OPTIONS)
    # A model that is written for FSDP constrains its activations, so that XLA gathers weights.
    linear = nnx.Linear.__call__
    constrained = mock.patch.object(nnx.Linear, "__call__", lambda f, x: split(linear(f, split(x))))
    with constrained if is_gpt else contextlib.nullcontext():
        return jitted.lower(state, batch, 0)
