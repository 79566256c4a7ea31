"""Single-device training loops in each framework's own idiom. Nothing here imports jaxdec.

Each loop returns the trained model, the metrics of every step, and the test metrics.
"""

import equinox as eqx
import flax.linen as nn
import jax
import optax
from flax import nnx
from flax.training.train_state import TrainState

TEST_KEY = jax.random.fold_in(jax.random.key(0), 0)


def step_key(step):
    """The documented key of node 0 at seed 0."""
    return jax.random.fold_in(jax.random.fold_in(jax.random.key(0), step), 0)


def nnx_loop(model, loss, tx, batches, test):
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)

    @nnx.jit
    def step(model, optimizer, batch, key):
        (value, metrics), grads = nnx.value_and_grad(loss, has_aux=True)(model, batch, key, True)
        optimizer.update(model, grads)
        return {"loss": value, **metrics}

    model.train()
    history = [step(model, optimizer, batch, step_key(i)) for i, batch in enumerate(batches)]
    model.eval()
    value, metrics = nnx.jit(loss, static_argnums=3)(model, test, TEST_KEY, False)
    return model, history, {"loss": value, **metrics}


def linen_loop(bound, loss, tx, batches, test):
    module, variables = bound.unbind()
    apply = nn.apply(loss, module, mutable=["batch_stats", "losses"])
    state = TrainState.create(apply_fn=apply, params=variables["params"], tx=tx)

    def forward(params, stats, batch, key, train):
        variables = {"params": params, "batch_stats": stats}
        (value, metrics), updated = apply(variables, batch, key, train)
        return value, ({"loss": value, **metrics}, updated["batch_stats"])

    @jax.jit
    def step(state, stats, batch, key):
        grads, (metrics, stats) = jax.grad(forward, has_aux=True)(
            state.params, stats, batch, key, True
        )
        return state.apply_gradients(grads=grads), stats, metrics

    stats, history = variables.get("batch_stats", {}), []
    for i, batch in enumerate(batches):
        state, stats, metrics = step(state, stats, batch, step_key(i))
        history.append(metrics)
    _, (scores, _) = jax.jit(forward, static_argnums=4)(state.params, stats, test, TEST_KEY, False)
    return module.bind({"params": state.params, "batch_stats": stats}), history, scores


def equinox_loop(given, loss, tx, batches, test):
    """Trains a module, or a (module, state) pair whose loss returns the new state."""
    model, *state = given if isinstance(given, tuple) else (given,)

    def forward(model, state, batch, key, train):
        value, metrics, *state = loss((model, *state) if state else model, batch, key, train)
        return value, ({"loss": value, **metrics}, state)

    @eqx.filter_jit
    def step(model, state, opt_state, batch, key):
        grads, (metrics, state) = eqx.filter_grad(forward, has_aux=True)(
            model, state, batch, key, True
        )
        updates, opt_state = tx.update(grads, opt_state, eqx.filter(model, eqx.is_inexact_array))
        return eqx.apply_updates(model, updates), state, opt_state, metrics

    opt_state, history = tx.init(eqx.filter(model, eqx.is_inexact_array)), []
    for i, batch in enumerate(batches):
        model, state, opt_state, metrics = step(model, state, opt_state, batch, step_key(i))
        history.append(metrics)
    model = eqx.nn.inference_mode(model)
    _, (scores, _) = eqx.filter_jit(forward)(model, state, test, TEST_KEY, False)
    return (model, *state) if state else model, history, scores


def pytree_loop(params, loss, tx, batches, test):
    @jax.jit
    def step(params, opt_state, batch, key):
        (value, metrics), grads = jax.value_and_grad(loss, has_aux=True)(params, batch, key, True)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, {"loss": value, **metrics}

    opt_state, history = tx.init(params), []
    for i, batch in enumerate(batches):
        params, opt_state, metrics = step(params, opt_state, batch, step_key(i))
        history.append(metrics)
    value, metrics = jax.jit(loss, static_argnums=3)(params, test, TEST_KEY, False)
    return params, history, {"loss": value, **metrics}
