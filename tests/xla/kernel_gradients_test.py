"""The kernel gradients of simulated nodes use batch groups, and equal those of a plain loop."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import jaxdec
from jaxdec.xla.tracing.jaxprs import walk
from tests import ON_GPUS
from tests.support.card import Card

pytestmark = pytest.mark.oldest

NODES, NHWC = 4, ("NHWC", "HWIO", "NHWC")


def conv(strides=(1, 1), padding="SAME", layout=NHWC, **options):
    return lambda x, w: lax.conv_general_dilated(
        x, w, strides, padding, dimension_numbers=layout, **options
    )


def twice(x, w):
    return lax.scan(lambda x, _: (jnp.tanh(jax.checkpoint(conv())(x, w)), None), x, length=2)[0]


IMAGES, KERNEL = (2, 5, 6, 4), (3, 3, 4, 6)
# A layer, the shapes of its input and its kernel, and the batch groups of its kernel's gradient.
CASES = {
    "plain": (conv(), IMAGES, KERNEL, NODES),
    "strided": (conv((2, 3), "VALID"), IMAGES, KERNEL, NODES),
    "channels first": (conv(layout=None), (2, 4, 5, 6), (6, 4, 3, 3), NODES),
    "one axis": (conv((1,), layout=("NWC", "WIO", "NWC")), (2, 7, 4), (3, 4, 6), NODES),
    "in a loop": (twice, IMAGES, (3, 3, 4, 4), NODES),
    "groups": (conv(feature_group_count=2), IMAGES, (3, 3, 2, 6), 2 * NODES),
    # XLA has no weight gradient with a stride or with a dilated input.
    "dilated": (conv(rhs_dilation=(1, 2)), IMAGES, KERNEL, 1),
    "transposed": (lambda x, w: lax.conv_transpose(x, w, (2, 2), "SAME"), IMAGES, KERNEL, 1),
}


@pytest.fixture(autouse=True)
def gpu(monkeypatch):
    if not ON_GPUS:
        Card(monkeypatch)


def problem(name):
    layer, *shapes, groups = CASES[name]
    rng = np.random.default_rng(0)
    arrays = [rng.standard_normal((NODES, *shape), "f") / 3 for shape in shapes]
    return jax.grad(lambda x, w: jnp.sin(layer(x, w)).sum(), (0, 1)), arrays, groups


def batch_groups(step, arrays):
    equations = walk(step.trace(*arrays).jaxpr.eqns)
    return max(x.params.get("batch_group_count", 0) for x in equations)


@pytest.mark.slow
@pytest.mark.gpu("plain", "strided", "channels first", "groups")
@pytest.mark.parametrize("name", CASES)
def test_gradients_equal_those_of_a_loop_over_the_nodes(name):
    gradient, arrays, groups = problem(name)
    step = jaxdec.nodes.simulate(gradient, donate_argnums=())
    assert batch_groups(step, arrays) == groups
    with jax.default_device("cpu"):
        expected = [jax.jit(gradient)(*own) for own in zip(*arrays, strict=True)]
    for ours, theirs in zip(step(*arrays), zip(*expected, strict=True), strict=True):
        np.testing.assert_allclose(ours, np.stack(theirs), atol=2e-5)


def test_the_pass_can_be_turned_off():
    gradient, arrays, _ = problem("plain")
    step = jaxdec.nodes.simulate(gradient, disable_passes="kernel_gradients")
    assert batch_groups(step, arrays) == 1


def test_nodes_that_share_the_devices_of_a_mesh_get_it_too():
    gradient, arrays, _ = problem("plain")
    mesh = jax.sharding.Mesh(jax.devices()[:2], ("node",))
    step = jaxdec.nodes.on_shared_devices(gradient, mesh, donate_argnums=())
    assert batch_groups(step, arrays) == NODES // 2
    np.testing.assert_allclose(step(*arrays)[1], jax.vmap(gradient)(*arrays)[1], atol=2e-5)
