"""A description changes with what a function computes, and with nothing else."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.experimental import pallas

from jaxdec.identity.descriptions import PRECISION, ValueGraph, change

X = jax.ShapeDtypeStruct((4, 4), np.float32)


def described(f):
    graph = ValueGraph()
    return graph.describe(graph.add(jax.make_jaxpr(f)(X)))


def written(k, x):
    reference = jax.new_ref(x)
    before = reference[...]
    lax.fori_loop(0, 2, lambda i, _: reference.__setitem__(i, jnp.full(4, k, float)), None)
    return reference[...] - before


def kernel(k, x):
    def scale(given, result):
        result[...] = k * given[...]

    return pallas.pallas_call(scale, X, interpret=True)(x)


def clipped_gradient(k, x):
    f = jax.custom_vjp(jnp.sin)
    f.defvjp(lambda x: (jnp.sin(x), None), lambda _, g: (g.clip(max=k),))
    return jax.grad(lambda x: f(x).sum())(x)


# Each takes a number, which is 1 or 2.
FUNCTIONS = {
    "tiny scalar": lambda k, x: x + k * 1e-30,
    "close scalar": lambda k, x: x * (0.9999 + k * 5e-5),
    "sign": lambda k, x: x * (-1.0) ** k,
    "infinity": lambda k, x: x.clip(max=[1.0, np.inf][k - 1]),
    "swapped scalars": lambda k, x: x * (3.0 * k) + 6.0 / k,
    "large integer": lambda k, x: x.astype(int) > 10**9 + k,
    "complex": lambda k, x: x * (1 + k * 1j),
    "array": lambda k, x: x * np.float32([[1, 1, 1, k]]),
    "integers": lambda k, x: x[np.array([0, k])],
    "key": lambda k, x: x + jax.random.normal(jax.random.key(k)),
    "axis": lambda k, x: x.cumsum(k - 1),
    "power": lambda k, x: x ** (k + 2),
    "dtype": lambda k, x: x.astype(["float16", "bfloat16"][k - 1]).astype("float32"),
    "operands": lambda k, x: [x - x.T, x.T - x][k - 1],
    "padding": lambda k, x: (
        lax.conv(x[None, None], x[None, None], (1, 1), "VALID")
        if k == 1
        else lax.conv_general_dilated(x[None, None], x[None, None], (4, 4), [(1, 0)] * 2)
    ),
    "fill value": lambda k, x: x.at[x.argmax()].get(mode="fill", fill_value=float(k)),
    "scatter": lambda k, x: [x.at[x.argmax(0)].add, x.at[x.argmax(0)].mul][k - 1](x),
    "iterations": lambda k, x: lax.fori_loop(0, k + 1, lambda _, x: x * x, x),
    "direction": lambda k, x: lax.scan(lambda c, y: (c / y, c), x[0], x, reverse=k > 1)[1],
    "other carry": lambda k, x: lax.fori_loop(0, 3, lambda _, c: (c[1], k * c[0]), (x, x))[0],
    "condition": lambda k, x: lax.while_loop(lambda x: x.sum() < k, jnp.exp, x),
    "branch": lambda k, x: lax.cond(x[0, 0] > 0, jnp.sin, lambda x: k * x, x),
    "branches": lambda k, x: lax.switch(x.argmax(), [jnp.sin, jnp.cos][:: 3 - 2 * k], x),
    "repeated term": lambda k, x: sum([x, jnp.sin(x), x, x][: k + 2]),
    "late carry": lambda k, x: lax.fori_loop(0, 5, lambda _, c: (*c[1:], k * c[0]), (x,) * 4)[0],
    "reference": written,
    "kernel": kernel,
    "custom gradient": clipped_gradient,
}


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_change_is_noticed(name):
    one, again, two = (described(functools.partial(FUNCTIONS[name], k)) for k in (1, 1, 2))
    assert "unknown" not in one
    assert one == again
    assert change(one, two)


def layers(x, *, watches=False, wrap=lambda f: f):
    def layer(carry, row):
        y, total = jnp.tanh(carry[0] @ x + row), carry[1]
        if watches:
            jax.debug.print("{} {}", x.max() * 7, y)
            y, total = checkpoint_name(y, "hidden"), total + 3 * y.sum()
        return (y, total), y.min() if watches else None

    with jax.named_scope(f"watches {watches}"):
        (y, _), _ = lax.scan(layer, (wrap(jnp.exp)(x[0]), 0.0), x, unroll=1 + watches)
    return lax.cond(y[0] > 0, lambda: (y.sum(), watches * 2.0), lambda: (y.prod(), 0.0))[0]


@pytest.mark.parametrize("wrap", [jax.jit, jax.checkpoint])
@pytest.mark.parametrize("transform", [lambda f: f, jax.grad], ids=["value", "gradient"])
def test_names_calls_prints_and_unused_values_do_not_count(wrap, transform):
    watched = functools.partial(layers, watches=True, wrap=wrap)
    assert described(transform(layers)) == described(transform(watched))


def scanned(x, wrap=lambda f: f, order=(0, 1, 2)):
    def layer(h, row):
        h, _ = lax.scan(wrap(lambda c, y: (c + jax.nn.gelu(c * y), None)), h, row)
        terms = jnp.tanh(h @ x), h * x.sum(), jax.nn.relu(h) * 3
        return sum(terms[i] for i in order), None

    return lax.scan(wrap(layer), x[0], x)[0].prod()


def test_the_order_of_a_sum_and_rematerialization_in_loops_do_not_count():
    def gradient(**options):
        return described(jax.grad(functools.partial(scanned, **options)))

    saving = functools.partial(jax.checkpoint, policy=jax.checkpoint_policies.dots_saveable)
    for options in ({"wrap": jax.checkpoint}, {"wrap": saving}, {"order": (2, 0, 1)}):
        assert not change(gradient(), gradient(**options)), options
    assert change(gradient(), gradient(wrap=jax.checkpoint, order=(0, 1, 1))) == "its operations"
    with jax.default_matmul_precision("bfloat16"):
        rounded = gradient(wrap=jax.checkpoint)
    assert change(gradient(), rounded) == PRECISION


def test_constants_are_compared_up_to_rounding():
    def polynomial(coefficients):
        return described(lambda x: functools.reduce(lambda y, c: y * x + c, coefficients, x))

    coefficients = np.random.default_rng(0).normal(size=50).astype(np.float32)
    assert not change(polynomial(coefficients), polynomial(np.nextafter(coefficients, 9)))
    for i in range(0, 50, 7):
        edited = coefficients * np.where(np.arange(50) == i, 1.00002, 1).astype(np.float32)
        assert change(polynomial(coefficients), polynomial(edited)) == "a constant"


def test_a_callback_is_unknown_only_if_its_result_is_used():
    assert "pure_callback" in described(lambda x: jax.pure_callback(abs, X, x))["unknown"]
    assert "unknown" not in described(lambda x: (jax.pure_callback(abs, X, x), x)[1])
