"""Training loops as the guides of Flax and optax write them. Nothing here imports jaxdec.

They use `TrainState`, one key for each named stream, and no keys in evaluation. Weights in
bfloat16 are trained through copies in float32, as in mixed-precision training.
"""

import functools
import inspect

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
from flax import nnx
from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT
from flax.training.train_state import TrainState


def _cast(tree, like):
    return jax.tree.map(lambda x, y: x.astype(y.dtype), tree, like)


class Linen:
    """A bound module, its loss, and the names of its random streams."""

    def __init__(self, model, loss, streams=()):
        self.module, self._loss, self._streams = model.unbind()[0], loss, streams
        self.params, self.state = self.split(model)
        self._evaluate = jax.jit(nn.apply(self._in_mode(False), self.module))

    def split(self, model):
        state = dict(model.variables)
        params = state.pop("params")
        if OVERWRITE_WITH_GRADIENT in state:
            params = {"params": params, OVERWRITE_WITH_GRADIENT: state.pop(OVERWRITE_WITH_GRADIENT)}
        return params, state

    def merge(self, params, state):
        return self.module.bind(self._variables(params, state))

    def _variables(self, params, state):
        params = _cast(params, self.params)
        return (params if OVERWRITE_WITH_GRADIENT in params else {"params": params}) | state

    def _in_mode(self, train):
        takes_mode = "train" in inspect.signature(self._loss).parameters
        return functools.partial(self._loss, train=train) if takes_mode else self._loss

    def forward(self, params, state, batch, step):
        keys = (jax.random.fold_in(jax.random.key(100 + i), step) for i in range(9))
        rngs, variables = (
            dict(zip(self._streams, keys, strict=False)),
            self._variables(params, state),
        )
        apply = nn.apply(self._in_mode(True), self.module, mutable=[*state])
        (value, metrics), state = apply(variables, batch, rngs=rngs)
        return value, (metrics, state)

    def scores(self, model, batch):
        value, metrics = self._evaluate(model.variables, batch)
        return {"loss": value, **metrics}


class Nnx:
    """A module and its loss."""

    def __init__(self, model, loss):
        self._loss, self._graph = loss, nnx.graphdef(self._in_mode(model, train=True))
        self.params, self.state = self.split(model)
        self._evaluate = nnx.jit(lambda model, batch: loss(nnx.clone(model), batch))

    def _in_mode(self, model, *, train):
        flags = {"deterministic": not train, "use_running_average": not train}
        model = nnx.view(model, raise_if_not_found=False, **flags)
        (model.train if train else model.eval)()
        return model

    def split(self, model):
        return nnx.state(model, nnx.Param, ...)

    def _merge(self, params, state):
        return nnx.merge(self._graph, _cast(params, self.params), state, copy=True)

    def merge(self, params, state):
        return self._in_mode(self._merge(params, state), train=False)

    def forward(self, params, state, batch, step):
        value, metrics = self._loss(model := self._merge(params, state), batch)
        return value, (metrics, self.split(model)[1])

    def scores(self, model, batch):
        """Evaluates `model` in the mode that it has."""
        value, metrics = self._evaluate(model, batch)
        return {"loss": value, **metrics}


def keywords(tx, params):
    """Returns the keywords that an optimizer needs, or None if it cannot train these parameters."""

    def update(names, params):
        def norm(params):
            return optax.tree.norm(params, squared=True)

        offered = {"value": norm(params), "grad": params, "value_fn": norm, "obj_fn": norm}
        tx.update(params, tx.init(params), params, **{name: offered[name] for name in names})

    for names in ((), ("value",), ("value", "grad", "value_fn"), ("obj_fn",)):
        try:
            jax.eval_shape(functools.partial(update, names), params)
        except (TypeError, ValueError, NotImplementedError):
            continue
        return names
    return None


def train(net, tx, batches):
    """Returns the model in evaluation mode, the optimizer's state and the metrics of each step."""

    def trained(params):
        return params["params"] if OVERWRITE_WITH_GRADIENT in params else params

    masters = jax.tree.map(lambda x: x.astype(jnp.promote_types(x.dtype, "float32")), net.params)
    names = keywords(tx, trained(masters))

    @jax.jit
    def step(own, state, batch):
        def with_trained(params):
            return own.params | {"params": params} if OVERWRITE_WITH_GRADIENT in masters else params

        def value_fn(params):
            return net.forward(with_trained(params), state, batch, own.step)[0]

        gradient = jax.value_and_grad(net.forward, has_aux=True)
        (value, (metrics, after)), grads = gradient(own.params, state, batch, own.step)
        offered = {"value": value, "grad": trained(grads), "value_fn": value_fn, "obj_fn": value_fn}
        update = functools.partial(tx.update, **{name: offered[name] for name in names})
        own = own.replace(tx=tx._replace(update=update)).apply_gradients(grads=grads)
        return own.replace(tx=tx), after, {"loss": value, **metrics}

    own = TrainState.create(apply_fn=None, params=masters, tx=tx).replace(step=jnp.int32(0))
    state, history = net.state, []
    for batch in batches:
        own, state, metrics = step(own, state, batch)
        history.append(metrics)

    def is_free(x):
        return isinstance(x, optax.contrib.ScheduleFreeState)

    params = trained(own.params)
    for free in filter(is_free, jax.tree.leaves(own.opt_state, is_free)):
        params = optax.contrib.schedule_free_eval_params(free, params)
    params = own.params | {"params": params} if OVERWRITE_WITH_GRADIENT in masters else params
    return net.merge(params, state), own.opt_state, history
