"""Trains with and without the barriers of `early_send`, and compares all nodes' parameters."""

import sys
from unittest import mock

import jax
import numpy as np
from flax import nnx

import jaxdec
from jaxdec.xla import compiler
from jaxdec.xla.tracing import jaxpr_edit

ROWS = np.random.default_rng(0).standard_normal((96, 16), np.float32)
# The fields of each case, and the number of barriers that its step gets.
CASES = {
    "float32": ({}, 2),
    "int4": ({"wire_dtype": "int4"}, 2),
    "accumulation": ({"accumulate": 3, "wire_dtype": "bfloat16"}, 2),
    "clipping": ({"algorithm": {"clip_norm": 0.1}}, 0),
    "awc": ({"algorithm": {"order": "awc"}, "wire_dtype": "int4"}, 1),
    "int8": ({"algorithm": {"order": "awc"}, "wire_dtype": "int8"}, 1),
}


def model():
    rngs = nnx.Rngs(0)
    blocks = [
        (nnx.Linear(16, 16, use_bias=False, rngs=rngs), nnx.BatchNorm(16, rngs=rngs), nnx.tanh)
        for _ in range(4)
    ]
    return nnx.Sequential(*(layer for block in blocks for layer in block))


def trained(nodes, algorithm=None, **fields):
    result = jaxdec.fit(
        model(),
        lambda model, x: ((model(x) - x) ** 2).mean(),
        train=ROWS,
        optimizer="decentlam",
        algorithm={"learning_rate": 0.1, **(algorithm or {})},
        topology={"name": "ring", "lazy": True},
        nodes=nodes,
        lift="mesh",
        mesh={"data": 2},
        batch_size=12 * nodes,
        steps=3,
        deterministic=True,
        verbose=False,
        **fields,
    )
    return [jax.tree.leaves(nnx.state(result.node(i))) for i in range(nodes)]


def compare(case, nodes):
    fields, expected = CASES[case]
    barrier = jaxpr_edit.OrderedInterpreter.barrier
    with (
        mock.patch.object(compiler, "SMALLEST", 100),  # The model is sent like a large one.
        mock.patch.object(
            jaxpr_edit.OrderedInterpreter, "barrier", autospec=True, side_effect=barrier
        ) as spy,
    ):
        plain = trained(nodes, disable_passes="overlap", **fields)
        assert not spy.called
        early = trained(nodes, **fields)
    steps = {id(call.args[0]) for call in spy.call_args_list}
    assert spy.call_count == expected * max(1, len(steps))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), early, plain)


if __name__ == "__main__":
    jaxdec.initialize()
    compare(sys.argv[1], nodes=2)
    print("the parameters agree")
