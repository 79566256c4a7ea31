"""Tests that interleaving collectives with computation changes the order but not the values."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.extend import core

import jaxdec
from configs import quickstart
from jaxdec.run.build import build
from jaxdec.xla import compiler
from jaxdec.xla.scheduling import overlap
from jaxdec.xla.tracing.jaxprs import work_of

pytestmark = pytest.mark.oldest

HOSTS, LOCAL, WIDTH, LAYERS = 2, 4, 16, 20
BY_HOST = {"topology.local": 2, "mesh.local": 2}
TOPOLOGY = jaxdec.topology.alternating_exponential_ring(HOSTS * LOCAL, local=LOCAL)


def _step(order="awc", parts=1):
    """Builds a step with hierarchical gossip, or with ring gossip in several parts."""
    gossip = jaxdec.Gossip(TOPOLOGY, local_axis="local")
    ring = jaxdec.Gossip(jaxdec.topology.ring(HOSTS * LOCAL), parts=parts)
    tx = jaxdec.algorithms.decentralize(optax.sgd(0.1), gossip, order=order)

    def loss(params, x):
        for w in params:
            x = jnp.tanh(x @ w)
        return jnp.sum(x**2)

    def step(params, opt_state, x, *, phase):
        grads = jax.grad(loss)(params, x)
        if parts > 1:
            mixed = ring.mixed(params, phase)
            return jax.tree.map(lambda w, g: w - 0.1 * g, mixed, grads), opt_state
        updates, opt_state = tx.update(grads, opt_state, params, phase=phase)
        return optax.apply_updates(params, updates), opt_state

    return step, tx


def _arguments(tx, examples=1024):
    rng = np.random.default_rng(0)
    n = HOSTS * LOCAL
    params = [rng.normal(size=(n, WIDTH, WIDTH)).astype(np.float32) for _ in range(LAYERS)]
    return (
        params,
        jax.vmap(tx.init)(params),
        rng.normal(size=(n, examples, WIDTH)).astype(np.float32),
    )


def _on_mesh(step, local=LOCAL):
    mesh = jaxdec.nodes.make_mesh(node=HOSTS * LOCAL // local, local=local)
    return mesh, jaxdec.nodes.on_mesh(step, mesh, donate_argnums=(), disable_passes="overlap")


def _per_device(step, tx, phase, local=LOCAL, examples=1024):
    """Returns the equations of the per-device function."""
    _, lifted = _on_mesh(step, local)
    jaxpr = jax.make_jaxpr(functools.partial(lifted, phase=phase))(*_arguments(tx, examples))

    def inside(jaxpr):
        for each in jaxpr.eqns:
            if each.primitive.name == "shard_map":
                return each.params["jaxpr"]
            for inner in core.jaxprs_in_params(each.params):
                if (found := inside(inner)) is not None:
                    return found
        return None

    return inside(jaxpr.jaxpr).eqns


def _shares_before(equations):
    """Returns, per kind of collective, the distinct fractions of products that precede it."""
    products, total, shares = {}, set(), {}
    for i, each in enumerate(equations):
        waits = set().union(
            *(products.get(v, ()) for v in each.invars if not isinstance(v, core.Literal))
        )
        if each.primitive.name == "dot_general":
            waits.add(i)
            total.add(i)
        products.update(dict.fromkeys(each.outvars, waits))
        if each.primitive.name in ("reduce_scatter", "ppermute", "all_gather"):
            shares.setdefault(each.primitive.name, set()).add(len(waits))
    return {name: sorted(found / len(total) for found in each) for name, each in shares.items()}


@pytest.mark.weekly("awc-None-1", "awc-0.03-0", "atc-None-0")
@pytest.mark.slow
@pytest.mark.parametrize("phase", range(TOPOLOGY.period))
@pytest.mark.parametrize(("order", "edge"), [("awc", None), ("awc", 0.03), ("atc", None)])
def test_values_are_bitwise_equal(phase, order, edge):
    step, tx = _step(order)
    mesh, plain = _on_mesh(step)
    _, spread = _on_mesh(overlap.interleave_collectives(step, edge))
    arguments = jax.tree.map(lambda x: jaxdec.nodes.shard(x, mesh), _arguments(tx))
    jax.tree.map(
        np.testing.assert_array_equal,
        plain(*arguments, phase=phase),
        spread(*arguments, phase=phase),
    )


def test_the_permute_waits_for_little_and_the_all_gather_for_nearly_all():
    step, tx = _step()
    idle, merging = range(2)
    plain = _shares_before(_per_device(step, tx, merging))
    assert plain == {"reduce_scatter": [0], "ppermute": [0], "all_gather": [0]}
    spread = overlap.interleave_collectives(step, edge=0.03)
    shares = _shares_before(_per_device(spread, tx, merging))
    assert shares == {
        "reduce_scatter": [0],
        "ppermute": [pytest.approx(0.03, abs=0.02)],
        "all_gather": [pytest.approx(0.97, abs=0.02)],
    }
    shares = _shares_before(_per_device(spread, tx, idle))
    assert shares == {"reduce_scatter": [0], "all_gather": [pytest.approx(0.97, abs=0.02)]}


@pytest.mark.parametrize("phase", range(TOPOLOGY.period))
def test_gradients_are_not_postponed_until_the_middle_stage_ends(phase):
    """Halfway through 20 forward and 39 backward products, five layers have gradients."""
    step, tx = _step()
    equations = _per_device(overlap.interleave_collectives(step, edge=0.03), tx, phase)
    products = 0
    for each in equations:
        products += each.primitive.name == "dot_general"
        if each.primitive.name == "optimization_barrier" and products > LAYERS:
            break
    assert products == pytest.approx((3 * LAYERS - 1) / 2, abs=1)
    gradients = [v for v in each.invars if v.aval.shape == (WIDTH, WIDTH)]
    assert len(gradients) == pytest.approx((products - LAYERS) / 2, abs=1)


def test_parts_overlap_with_work_in_proportion_to_their_bytes():
    step, tx = _step(parts=3)
    assert _shares_before(_per_device(step, tx, 0, local=1)) == {"ppermute": [0]}
    shares = _shares_before(_per_device(overlap.interleave_collectives(step), tx, 0, local=1))
    # The 20 layers split into 7, 6 and 7.
    assert shares == {"ppermute": [0, *(pytest.approx(x / 20, abs=0.02) for x in (7, 13))]}


def test_parts_also_overlap_with_the_update():
    """The update dominates at batch size one, but the last part still overlaps with products."""
    step, tx = _step(parts=3)
    equations = _per_device(overlap.interleave_collectives(step), tx, 0, local=1, examples=1)
    _, second, third = _shares_before(equations)["ppermute"]
    assert 7 / 20 + 0.05 < second < third
    assert third == pytest.approx((13 / 20 + 1) / 2, abs=0.02)


def test_barriers_have_the_fewest_operands():
    """One activation depends on all earlier ones, so residuals need not enter the barrier."""
    step, tx = _step()
    equations = _per_device(overlap.interleave_collectives(step, edge=0.2), tx, phase=1)
    names = [each.primitive.name for each in equations]
    held = equations[names.index("optimization_barrier")].invars
    assert len(held) == LAYERS + 1  # The scattered shards and one activation.


def test_barrier_takes_per_example_losses_instead_of_logits():
    """The first third of the work ends with the product that computes the logits."""
    nodes, examples, classes = 3, 8, 512
    gossip = jaxdec.Gossip(jaxdec.topology.ring(nodes), parts=3)

    def step(first, last, sent, x):
        def loss(last):
            logits = jnp.tanh(x @ first) @ last
            return jnp.mean(jnp.log(jnp.sum(jnp.exp(logits), axis=1)) - logits[:, 0])

        return jax.grad(loss)(last), gossip.mixed(sent, 0)

    arguments = (4, 64), (64, classes), (7,), (examples, 4)
    first, last, part, x = (jnp.ones((nodes, *shape)) for shape in arguments)
    lifted = jax.vmap(overlap.interleave_collectives(step), axis_name="node")
    jaxpr = jax.make_jaxpr(lifted)(first, last, [part] * 3, x).jaxpr
    barriers = [each for each in jaxpr.eqns if each.primitive.name == "optimization_barrier"]
    shapes = [{v.aval.shape for v in each.invars} for each in barriers]
    held = next(each for each in shapes if each != {part.shape}) - {part.shape}
    assert held <= {(nodes, examples), (nodes, examples, 1)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"topology.name": "complete"},
        {"topology.mean_every": 2},
        {"wire_dtype": "int8", "nodes": 4, "mesh.model": 2},
        {"topology.name": "hierarchical", "topology.outer": "complete"} | BY_HOST,
        {"topology.name": "alternating_exponential_ring", "topology.mean_every": 3} | BY_HOST,
    ],
    ids=str,
)
def test_every_round_in_parts_is_traced(fields, monkeypatch):
    monkeypatch.setattr(compiler, "PARTS", {"cpu": 3})
    monkeypatch.setattr(compiler, "SMALLEST", 1)
    monkeypatch.setattr(compiler, "INTERLEAVE_ARGS", {"cpu": compiler.INTERLEAVE_ARGS["gpu"]})
    config = quickstart.get_config()
    config.lift = "mesh"
    config.update_from_flattened_dict(fields)
    run = build(config, abstract=True)
    for phase in set(run.program.phases):
        run.program.lower(phase)


def test_permutes_still_ask_to_start_early():
    step, tx = _step()
    _, spread = _on_mesh(overlap.interleave_collectives(step))
    text = spread.lower(*_arguments(tx), phase=1).as_text()
    permutes = [line for line in text.splitlines() if "collective_permute" in line]
    assert len(permutes) == LAYERS
    assert all('scheduler_hint = "force_delay_async"' in line for line in permutes)


def test_what_waits_for_the_gradient_is_left_alone():
    step, tx = _step("atc")
    names = [
        each.primitive.name
        for each in _per_device(overlap.interleave_collectives(step), tx, phase=1)
    ]
    assert names == [each.primitive.name for each in _per_device(step, tx, phase=1)]


def test_gossip_alone_is_left_alone():
    """There is no computation to overlap with."""
    gossip = jaxdec.Gossip(jaxdec.topology.ring(HOSTS * LOCAL), parts=3)
    lifted = [
        jax.vmap(functools.partial(each, phase=0), axis_name="node")
        for each in (gossip.mixed, overlap.interleave_collectives(gossip.mixed))
    ]
    w = {"a": jnp.ones((HOSTS * LOCAL, 30)), "b": jnp.ones((HOSTS * LOCAL, 30))}
    plain, spread = (jax.make_jaxpr(each)(w).jaxpr.eqns for each in lifted)
    assert [each.primitive.name for each in spread] == [each.primitive.name for each in plain]


def test_a_loop_is_not_cut():
    """With no work outside the loop, all stages but the last start immediately."""

    def step(x, w):
        rows = jax.lax.psum_scatter(w, "node", tiled=True)
        rows = jax.lax.ppermute(rows, "node", [(0, 1), (1, 0)])
        mixed = jax.lax.all_gather(rows, "node", tiled=True)
        return jax.lax.fori_loop(0, 30, lambda _, y: jnp.tanh(y @ w), x), mixed

    x, w = jnp.ones((2, 4, 4)), jnp.arange(32.0).reshape(2, 4, 4)
    lifted = functools.partial(jax.vmap, axis_name="node")
    jax.tree.map(
        np.testing.assert_array_equal,
        lifted(step)(x, w),
        lifted(overlap.interleave_collectives(step))(x, w),
    )
    jaxpr = jax.make_jaxpr(lifted(overlap.interleave_collectives(step)))(x, w).jaxpr
    names = [each.primitive.name for each in jaxpr.eqns]
    assert names.count("optimization_barrier") == 1
    assert names.index("optimization_barrier") > names.index("scan")


def test_work_accounts_for_memory_bound_products():
    def total(f, *shapes):
        arguments = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]
        found = jax.make_jaxpr(f)(*arguments).jaxpr.eqns
        return sum(work_of(each, overlap.FLOPS_A_BYTE) for each in found)

    n = 4096
    assert total(lambda a, b: a @ b, (n, n), (n, n)) == 2 * n**3
    assert total(lambda a, b: a @ b, (1, n), (n, n)) == overlap.FLOPS_A_BYTE * 4 * (n**2 + 2 * n)
    assert total(jnp.tanh, (3, 4)) == 0
    convolve = functools.partial(jax.lax.conv, window_strides=(1, 1), padding="SAME")
    images, filters = (2, n, 8, 8), (n, n, 3, 3)
    assert total(convolve, images, filters) == overlap.FLOPS_A_BYTE * 4 * (9 * n**2 + 256 * n)
    assert total(convolve, (n, n, 8, 8), filters) == 2 * (n * n * 8 * 8) * (n * 3 * 3)

    def loop(a):
        return jax.lax.scan(lambda carry, _: (carry @ a, None), a, length=7)

    assert total(loop, (n, n)) == 7 * 2 * n**3


def test_unused_products_do_not_count_as_work_to_overlap():
    step, tx = _step(parts=4)

    def with_unused_pass(params, opt_state, x, *, phase):
        functools.reduce(jnp.matmul, params, x)
        return step(params, opt_state, x, phase=phase)

    plain, padded = (
        _shares_before(_per_device(overlap.interleave_collectives(each), tx, 0, local=1))
        for each in (step, with_unused_pass)
    )
    assert padded == plain
