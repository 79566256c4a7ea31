"""Compiles the steps of users' own trainers for A100s. No GPU is needed."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax import P

import jaxdec
from jaxdec import models
from jaxdec.contrib.finetuning.models import families
from jaxdec.planning.audit import analyze, targets
from tests.support import tiny_llama
from tests.support.cuda_steps import as_in_training  # noqa: F401

pytestmark = pytest.mark.cuda

WIDTH, LAYERS = 2048, 3
MODEL = 4 * LAYERS * WIDTH**2


def abstract(mesh, shape, *spec):
    return jax.ShapeDtypeStruct(shape, jnp.float32, sharding=jax.NamedSharding(mesh, P(*spec)))


def queued(found):
    """Returns the seconds of a ring's first transfer, if XLA cannot launch it with the second."""
    return found["predicted"]["transfer_s"] / 2 if jax.__version_info__ < (0, 12, 1) else 0


def loss(weights, x, constrain=lambda x: x):
    def layer(x, w):
        return constrain(jnp.tanh(x @ w)), None

    if isinstance(weights, jax.Array):
        return jax.lax.scan(layer, x, weights)[0].mean()
    for w in weights:
        x, _ = layer(x, w)
    return x.mean()


@pytest.mark.weekly("replicated", "scanned")
@pytest.mark.parametrize("layout", ["replicated", "fsdp", "scanned", "optimizer"])
def test_a_host_sends_one_model_while_it_computes(layout):
    def audit(topology):
        def build(devices):
            mesh = jax.sharding.Mesh(devices.reshape(4, 2), ("node", "data"))
            jax.set_mesh(mesh)
            nodes = jaxdec.Nodes(mesh, topology)
            tx, params = optax.sgd(0.1), lambda w: w
            if layout == "optimizer":
                tx, params = jaxdec.algorithms.decentralize(tx, nodes.gossip), None
            weights = [abstract(mesh, (WIDTH, WIDTH), "data" if shards > 1 else None)] * LAYERS
            if layout == "scanned":
                weights = abstract(mesh, (LAYERS, WIDTH, WIDTH), None, "data")

            def train_step(w, x):
                grads = jax.grad(loss)(
                    w, x, lambda x: jax.lax.with_sharding_constraint(x, P("data"))
                )
                return optax.apply_updates(w, tx.update(grads, tx.init(w), w)[0])

            batch = abstract(mesh, (2**18, WIDTH), ("node", "data"))
            return nodes.jit(train_step, params), nodes.stack(weights), batch

        return jaxdec.audit_step(build, "cuda:a100:4x2", link="100Gbit/s")["phases"][0]

    shards = 1 if layout == "replicated" else 2
    found, alone = audit(jaxdec.topology.ring(4)), audit(jaxdec.topology.isolated(4))
    assert jax.sharding.get_abstract_mesh().empty
    assert found["host_bytes"] == found["least_host_bytes"] == 2 * MODEL
    assert found["predicted"]["transfer_s"] > 0.3 * alone["predicted"]["step_s"]
    assert found["predicted"]["step_s"] <= 1.1 * alone["predicted"]["step_s"] + queued(found)
    assert found["peak_memory_bytes"] - alone["peak_memory_bytes"] <= 3.01 * MODEL / shards


@pytest.mark.weekly("replicated-*", "scanned-optimizer")
@pytest.mark.parametrize("sender", ["params", "optimizer"])
@pytest.mark.parametrize("layout", ["replicated", "scanned"])
def test_gossip_in_int2_overlaps_too(layout, sender):
    def build(devices):
        mesh = jax.sharding.Mesh(devices.reshape(4, 2), ("node", "data"))
        jax.set_mesh(mesh)
        nodes = jaxdec.Nodes(mesh, jaxdec.topology.ring(4), wire_dtype="int2")
        tx = optax.sgd(0.1)
        if sender == "optimizer":
            tx = jaxdec.algorithms.decentralize(tx, nodes.gossip)
        weights = [abstract(mesh, (WIDTH, WIDTH))] * LAYERS
        if layout == "scanned":
            weights = abstract(mesh, (LAYERS, WIDTH, WIDTH), None, "data")

        def train_step(state, x):
            grads = jax.grad(loss)(
                state[0], x, lambda x: jax.lax.with_sharding_constraint(x, P("data"))
            )
            updates, opt_state = tx.update(grads, state[1], state[0])
            return optax.apply_updates(state[0], updates), opt_state

        opt_state = jax.eval_shape(tx.init, weights)
        batch = abstract(mesh, (2**18, WIDTH), ("node", "data"))
        if sender == "params":
            step = nodes.jit(train_step, lambda state: state[0], gossip_momentum=0.95)
            return step, nodes.stack((weights, opt_state)), batch
        references = jax.tree.map(lambda x: x.update(dtype=jnp.bfloat16), (weights, weights))
        state = nodes.stack((weights, opt_state._replace(link_references=references)))
        return nodes.jit(train_step), state, batch

    found = jaxdec.audit_step(build, "cuda:a100:4x2", link="10Gbit/s")["phases"][0]
    assert found["host_bytes"] == found["least_host_bytes"] == 2 * MODEL / 4 / 256 * 68
    assert found["predicted"]["transfer_s"] > 0.3 * found["predicted"]["compute_s"]
    assert found["predicted"]["step_s"] <= 1.05 * found["predicted"]["compute_s"] + queued(found)


@pytest.mark.weekly("one_peer_exponential-disabled")
@pytest.mark.parametrize("disable_passes", [(), "second_stream"], ids=["default", "disabled"])
@pytest.mark.parametrize("topology", ["one_peer_exponential", "ring"])
def test_gossip_has_its_own_stream_unless_that_is_disabled(topology, disable_passes):
    """Newer versions of XLA need an option for one neighbour, and annotations for several."""
    target = targets.find("cuda:a100:4x2")
    mesh = jax.sharding.Mesh(np.reshape(target.devices, (4, 2)), ("node", "data"))
    nodes = jaxdec.Nodes(mesh, jaxdec.topology.NAMES[topology](4))

    def train_step(w, x):
        return optax.tree.sub(w, jax.grad(loss)(w, x))

    step = nodes.jit(train_step, lambda w: w, disable_passes=disable_passes)
    # With one layer, a node's collectives have nothing to overlap, and get no stream.
    weights = nodes.stack([abstract(mesh, (WIDTH, WIDTH), "data")] * 2)
    batch = abstract(mesh, (2**16, WIDTH), ("node", "data"))
    transfers = analyze(step.lower(weights, batch, phase=0), mesh, target).schedule.transfers
    between = {x.stream for x in transfers if x.is_gossip}
    within = {x.stream for x in transfers if x.stream and not x.is_gossip}
    assert between
    assert within
    assert between.isdisjoint(within) == (not disable_passes)


def test_combined_all_reduces_still_count_as_gossip():
    def build(devices):
        nodes = jaxdec.Nodes(jax.sharding.Mesh(devices, "node"), jaxdec.topology.complete(4))
        return nodes.jit(lambda w: w, lambda w: w), nodes.stack([abstract(nodes.mesh, (256,))] * 2)

    (found,) = jaxdec.audit_step(build, "cuda:a100:4x1")["phases"]
    assert (found["gossip_bytes"], found["stray_bytes"]) == (2048, 0)


IMAGE, TEXT = (32, 32, 3), dict(layers=1, heads=2, width=16)
SMALL = {
    "cnn": (IMAGE, dict(channels=(4, 4), dense=8)),
    "efficientnet_b0": (IMAGE, dict(width_factor=0.25, depth_factor=0.25)),
    "gpt": ((16,), TEXT),
    "mlp": (IMAGE, dict(hidden=(8,))),
    "mobilenet_v2": (IMAGE, dict(width_factor=0.25)),
    "resnet": (IMAGE, dict(depth=18, width=8)),
    "resnet20": (IMAGE, dict(width=4, count=1)),
    "transformer": ((16, 16), dict(TEXT, mlp=16)),
    "vgg16": (IMAGE, dict(width_factor=0.125)),
    "wide_resnet": (IMAGE, dict(width=4, count=1)),
}
FAMILIES = [*models.NAMES, *families.FAMILIES]


def small_model(name):
    if name in models.NAMES:
        shape, fields = SMALL[name]
        return models.by_name(name, shape, 16, rngs=nnx.Rngs(0), **fields)
    sizes = dict(head_dim=8, n_positions=16, n_embd=16, n_layer=1, n_head=2)
    _, arguments = families.read_config(tiny_llama.CONFIG | sizes | {"model_type": name}, name)
    return models.Gpt(**arguments, scan_layers=True, rngs=nnx.Rngs(0))


@pytest.mark.weekly(*(name for name in FAMILIES if name != "cnn"))
@pytest.mark.parametrize("name", FAMILIES)
def test_a_model_sends_nothing_between_nodes_without_gossip(name):
    target = targets.find("cuda:a100:4x2")
    mesh = jax.sharding.Mesh(np.reshape(target.devices, (4, 2)), ("node", "data"))
    nodes = jaxdec.Nodes(mesh, jaxdec.topology.ring(4))
    graph, *state = nnx.split(nnx.eval_shape(lambda: small_model(name)), nnx.Param, ...)

    def train_step(state, x, key):
        model = models.functional(nnx.merge(graph, *state))

        def loss_fn(params):
            logits, statistics = model.apply(params, model.statistics, x, key=key)
            return jax.nn.logsumexp(logits, -1).mean(), statistics

        return state, jax.value_and_grad(loss_fn, has_aux=True)(model.params)

    x = abstract(mesh, (16, *IMAGE), mesh.axis_names)
    if name not in SMALL or SMALL[name][0] != IMAGE:
        x = x.update(shape=(16, 16), dtype=jnp.int32)
    x = dict(source=x, target=x) if name == "transformer" else x
    key = jax.eval_shape(jax.random.key, 0)
    lowered = nodes.jit(train_step).lower(nodes.stack(state), x, key, phase=None)
    assert {each.axes for each in analyze(lowered, mesh, target).schedule.transfers} == {("data",)}


def test_hierarchical_gossip_overlaps_under_on_mesh():
    target = targets.find("cuda:a100:2x4")
    mesh = jaxdec.nodes.make_mesh(2, 4, devices=target.devices)
    topology = jaxdec.topology.alternating_exponential_ring(8, local=4)
    tx = jaxdec.algorithms.dsgd(jaxdec.Gossip(topology, local_axis="local"), 0.1, order="awc")

    def node_step(w, x, *, phase):
        updates, _ = tx.update(jax.grad(loss)(w, x), tx.init(w), w, phase=phase)
        return optax.apply_updates(w, updates)

    x = abstract(mesh, (8, WIDTH, WIDTH), mesh.axis_names)
    for options in (jaxdec.nodes.xla_options(mesh), None):
        step = jaxdec.nodes.on_mesh(node_step, mesh, compiler_options=options)
        found = analyze(step.lower([x] * 8, x, phase=1), mesh, target).schedule
        assert found.share_in_flight(each for each in found.gossip if each.host_bytes) > 0.7


@pytest.mark.weekly("bfloat16")
@pytest.mark.parametrize("wire_dtype", ["int2", "bfloat16"])
def test_gossip_overlaps_with_microbatches_whose_gradient_is_clipped(wire_dtype):
    def train_step(w, microbatches):
        def add(total, x):
            within = lambda x: jax.lax.with_sharding_constraint(x, P("data"))  # noqa: E731
            return total + jax.grad(loss)(w, x, within), None

        grad, _ = jax.lax.scan(add, jnp.zeros_like(w), microbatches)
        grad /= optax.tree.norm(grad)
        return w - grad, optax.tree.norm(grad), optax.tree.norm(w - grad)

    def build(devices):
        mesh = jax.sharding.Mesh(devices.reshape(2, 2), ("node", "data"))
        jax.set_mesh(mesh)
        nodes = jaxdec.Nodes(mesh, jaxdec.topology.one_peer_exponential(2), wire_dtype)
        weights = nodes.stack(abstract(mesh, (LAYERS, WIDTH, WIDTH), None, "data"))
        batch = abstract(mesh, (4, 2**15, WIDTH), None, ("node", "data"))
        return nodes.jit(train_step, lambda w: w, batch_axes=1), weights, batch

    found = jaxdec.audit_step(build, "cuda:h100:2x2", link="100Gbit/s")["phases"][0]["predicted"]
    assert found["exposed_s"] < 0.1 * found["transfer_s"]


@pytest.mark.weekly("unrolled")
@pytest.mark.parametrize("layout", ["scanned", "unrolled"])
def test_both_hops_of_a_delayed_all_reduce_overlap_with_the_step(layout):
    def build(devices):
        mesh = jax.sharding.Mesh(devices.reshape(4, 2), ("node", "data"))
        jax.set_mesh(mesh)
        nodes = jaxdec.Nodes(mesh, jaxdec.topology.complete(4), wire_dtype="int4")
        tx = jaxdec.algorithms.delayed_allreduce(optax.sgd(0.1), nodes.gossip)
        weights = [abstract(mesh, (WIDTH, WIDTH), None, "data")] * LAYERS
        if layout == "scanned":
            weights = abstract(mesh, (LAYERS, WIDTH, WIDTH), None, "data")
        [like, *_] = jax.tree.leaves(weights)

        def with_input_layer(w, x):
            return loss(w, x @ w[0], lambda x: jax.lax.with_sharding_constraint(x, P("data")))

        def train_step(state, x):
            w, opt_state = state
            updates, opt_state = tx.update(jax.grad(with_input_layer)(w, x), opt_state, w)
            return optax.apply_updates(w, updates), opt_state

        def placed(x):
            return x.update(sharding=like.sharding if x.ndim else jax.NamedSharding(mesh, P()))

        state = weights, jax.tree.map(placed, jax.eval_shape(tx.init, weights))
        return (
            nodes.jit(train_step),
            nodes.stack(state),
            abstract(mesh, (2**18, WIDTH), ("node", "data")),
        )

    found = jaxdec.audit_step(build, "cuda:a100:4x2", link="10Gbit/s")["phases"][0]
    times = found["predicted"]
    assert found["host_bytes"] <= 1.01 * found["least_host_bytes"]
    assert times["transfer_s"] > 0.3 * times["compute_s"]
    assert times["step_s"] <= 1.1 * max(times["compute_s"], times["transfer_s"]), times


@pytest.mark.parametrize("embeds", [False, True])
def test_the_second_hop_of_a_delayed_all_reduce_overlaps_a_backward_scan(embeds):
    """The gradient of an embedding puts a collective of the node after the loop."""
    target = targets.find("cuda:a100:2x2")
    mesh = jax.sharding.Mesh(np.reshape(target.devices, (2, 2)), ("node", "data"))
    nodes = jaxdec.Nodes(mesh, jaxdec.topology.complete(2), "int4")
    tx = jaxdec.algorithms.delayed_allreduce(optax.adamw(1e-3), nodes.gossip)

    def by_rows(x):
        return jax.lax.with_sharding_constraint(x, jax.NamedSharding(mesh, P("data")))

    def objective(weights, x):
        return loss(weights[0], by_rows(weights[1][x[:, 0].astype(int)]) if embeds else x, by_rows)

    def train_step(state, x):
        updates, opt_state = tx.update(jax.grad(objective)(state[0], x), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    def placed(x):
        return x.update(sharding=jax.NamedSharding(mesh, P(None, "data") if x.ndim > 1 else P()))

    weights = [abstract(mesh, (LAYERS, WIDTH, WIDTH))] + [abstract(mesh, (WIDTH, WIDTH))] * embeds
    state = nodes.stack(jax.tree.map(placed, (weights, jax.eval_shape(tx.init, weights))))
    batch = abstract(mesh, (2**16, WIDTH), ("node", "data"))
    step = analyze(nodes.jit(train_step).lower(state, batch, phase=0), mesh, target).schedule
    shares = [step.share_in_flight([x]) for x in step.transfers if x.host_bytes > 1e6]
    assert shares == pytest.approx([1 / 3, 2 / 3], abs=0.02)
