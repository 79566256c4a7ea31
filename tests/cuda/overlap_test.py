"""Compiles steps for NVIDIA GPUs, and reads their overlap from XLA's schedule. No GPU is needed."""

import re

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import NamedSharding, PartitionSpec

import jaxdec
from configs import llama, pretrain
from jaxdec.planning.audit import AHEAD_OF_TIME, audit, audit_run, build_for, schedule, targets
from jaxdec.planning.audit.report import to_json
from jaxdec.xla.compiled import hlo
from tests.support import methods
from tests.support.cuda_steps import LAYERS, WEIGHTS, WIDTH, as_in_training, built, loss, overlap

__all__ = ["as_in_training"]  # A fixture.

pytestmark = pytest.mark.cuda

SCHEDULER = "xla_gpu_enable_latency_hiding_scheduler"
HOSTS = {"name": "alternating_exponential_ring", "local": 4}
HAS_GROUPS = jax.__version_info__ >= (0, 12, 1)  # Older versions launch each transfer separately.


def default_mlp(gpu, **fields):
    config = jaxdec.default_config()
    config.update(batch_size=1024, model={"hidden": (WIDTH,) * LAYERS}, **fields)
    return audit(config, targets.find(f"cuda:{gpu}:2x4"), [0], compares=False)


@pytest.mark.weekly("*h200", "b200", "a40", "l4", "t4", "p100", "*-16gb", "rtx[234]*", "a6000")
@pytest.mark.parametrize("gpu", targets.CHIPS["cuda"])
def test_gossip_overlaps_on_every_gpu(gpu):
    found = default_mlp(gpu)
    assert found.options[SCHEDULER] is True
    assert overlap(found.phases[0].schedule) >= 0.95


def test_an_audit_counts_a_node_that_spans_hosts_and_ranks_nothing():
    config = jaxdec.default_config()
    config.update(nodes=2, mesh={"data": 2}, wire_dtype="bfloat16", model={"hidden": (256,)})
    with pytest.warns(UserWarning, match="spans hosts.*--config.nodes=4"):
        found = audit(config, targets.find("cuda:rtx4090:4x1").measured("1MB/s", None))
    assert found.per_step["step_s"] > found.run.program.model.bytes / 1e6
    results = to_json(found)
    assert "plan" not in results
    assert "A node spans hosts" in results["verdict"]


def test_a_user_can_turn_the_scheduler_off():
    found = default_mlp("a100", compiler_options=f"{SCHEDULER}=false")
    assert overlap(found.phases[0].schedule) < 0.5


@pytest.mark.weekly("h100")
@pytest.mark.parametrize("gpu", ["a100", "h100"])
def test_fit_sends_one_model_per_host_during_the_gradient(gpu):
    target = targets.find(f"cuda:{gpu}:2x4")
    found = audit_run(built(target, topology=HOSTS), target, [1]).phases[1].schedule
    assert found.host_bytes == sum(w.nbytes for w in WEIGHTS)
    assert overlap(found) >= 0.95


@pytest.mark.parametrize(("accumulate", "least"), [(1, 0.4), (4, 0.1)])
def test_all_reduce_overlaps_with_the_last_backward_pass(accumulate, least):
    target = targets.find("cuda:a100:2x4")
    run = built(target, algorithm="allreduce", accumulate=accumulate)
    assert overlap(audit_run(run, target).phases[0].schedule) >= least


@pytest.mark.parametrize(
    ("options", "least"),
    [({"wire_dtype": "int2"}, 0.95), ({"wire_dtype": "int4", "algorithm": "allreduce"}, 0.05)],
    ids=["int2", "int4"],
)
@pytest.mark.weekly("int4")
def test_a_host_sends_few_bits_once_and_while_it_computes(options, least):
    target = targets.find("cuda:a100:2x4")
    found = audit_run(built(target, nodes=2, mesh={"data": 4}, **options), target)
    row = {"int2": 68, "int4": 130}[options["wire_dtype"]]
    step = found.phases[0].schedule
    magnitudes, padding = {"int2": (0, 0), "int4": (WIDTH + 2, 8)}[options["wire_dtype"]]
    assert found.least_host_bytes[0] == LAYERS * (WIDTH**2 / 256 * row + magnitudes)
    assert 0 <= step.host_bytes - found.least_host_bytes[0] <= LAYERS * padding
    assert overlap(step) >= least


DELAYED = {"algorithm": {"name": "allreduce", "delayed": True}}


def own_delayed(gossip):
    return jaxdec.algorithms.delayed_allreduce(optax.adamw(1e-3), gossip)


@pytest.mark.weekly("four devices", "own function")
@pytest.mark.parametrize(
    ("hosts", "fields"),
    [
        ("2x4", DELAYED | {"mesh": {"data": 4}}),
        ("2x1", DELAYED | {"accumulate": 4}),
        ("2x1", {"optimizer": own_delayed, "accumulate": 4}),
    ],
    ids=["four devices", "field", "own function"],
)
def test_both_hops_of_a_delayed_all_reduce_overlap(hosts, fields):
    target = targets.find(f"cuda:a100:{hosts}")
    run = built(target, nodes=2, wire_dtype="int4", **fields)
    step = audit_run(run, target).phases[0].schedule
    hops = sorted(step.transfers, key=lambda x: x.host_bytes)[-2:]
    assert sum(x.host_bytes for x in hops) > 0.99 * step.host_bytes
    assert min(step.share_in_flight([x]) for x in hops) >= 0.25
    assert step.share_in_flight(hops) >= 0.95


def test_des_loc_is_silent_in_most_steps_and_overlaps_in_the_others():
    methods.des_loc()
    target = targets.find("cuda:a100:2x4")
    run = built(target, optimizer="des_loc", topology="ring")
    found = {t: x.schedule for t, x in audit_run(run, target, [0, 7, 47]).phases.items()}
    assert not found[0].transfers
    for phase, trees in ((7, 1), (47, 3)):
        assert found[phase].gossip_bytes == 2 * trees * sum(w.nbytes for w in WEIGHTS)
        assert overlap(found[phase]) >= 0.95
        assert not found[phase].exposed_bytes


def test_an_own_loop_gets_the_same_overlap():
    target = targets.find("cuda:a100:2x4")
    mesh = jaxdec.nodes.make_mesh(node=8, devices=target.devices)
    gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(8))
    tx = jaxdec.algorithms.decentralize(optax.sgd(0.1), gossip)

    def node_step(weights, x, *, phase):
        updates, _ = tx.update(jax.grad(loss)(weights, x), tx.init(weights), weights, phase=phase)
        return optax.apply_updates(weights, updates)

    def stacked(rows):
        sharding = NamedSharding(mesh, PartitionSpec("node"))
        return jax.ShapeDtypeStruct((8, rows, WIDTH), jnp.float32, sharding=sharding)

    def share(**options):
        step = jaxdec.nodes.on_mesh(node_step, mesh, **options)
        lowered = step.lower([stacked(WIDTH)] * LAYERS, stacked(128), phase=0)
        text = lowered.compile(compiler_options=AHEAD_OF_TIME["cuda"]).as_text()
        return overlap(schedule.read(hlo.HloModule(text), mesh, target.hosts))

    assert share(compiler_options=jaxdec.nodes.xla_options(mesh)) >= 0.95
    assert share() >= 0.95


def test_bfloat16_gets_a_warning_only_where_it_runs_in_float32():
    def in_bfloat16(weights, x):
        return loss(weights, x.astype(jnp.bfloat16))

    built(targets.find("cuda:a40:2x4"), in_bfloat16)
    built(targets.find("cuda:t4:2x4"))
    with pytest.warns(UserWarning, match="bfloat16, but a Tesla T4 computes such products in"):
        built(targets.find("cuda:t4:2x4"), in_bfloat16)


def test_the_step_of_a_billion_parameters_holds_two_gradients_and_little_more():
    """They are the sum over the microbatches and the latest one. Muon works in their place."""
    config = pretrain.get_config("1b")
    config.engine = "peers"
    (step,) = audit(config, targets.find("cuda:a100:1x1"), compares=False).phases.values()
    models = 2.4 if optax.__version__ == "0.2.6" else 2.35  # That version needs 2.39.
    assert step.memory["temporary"] < models * 4 * 1.072e9


def with_streams(run, target, dump):
    """Returns the step's schedule, after comparing its streams with those in XLA's own dump."""
    options = AHEAD_OF_TIME["cuda"] | {"xla_dump_to": str(dump), "xla_dump_hlo_as_text": True}
    module = hlo.HloModule(run.program.lower(0).compile(compiler_options=options).as_text())
    [thunks], [names] = (dump.glob(f"*.thunk_{kind}.txt") for kind in ("sequence", "metadata"))
    started = re.findall(r"(\d+): kAsyncStart .*stream=(\w+\[\d+\])", thunks.read_text())
    streams = {int(thunk): stream for thunk, stream in started}
    numbered = re.findall(r'annotation: "(.*)"\s+thunk_id: (\d+)', names.read_text())
    by_name = {name: streams[int(thunk)] for name, thunk in numbered if int(thunk) in streams}
    theirs = [by_name.get(x.name) for _, x in module.scheduled() if module.collective(x)]
    found = schedule.read(module, run.program.placement.mesh, target.hosts)
    ours = [x.stream for x in found.transfers]
    assert [x and ours.index(x) for x in ours] == [x and theirs.index(x) for x in theirs]
    return found


def exposed_share(found, chip):
    """Returns the share of gossip that delays a step, if it takes half of the compute time."""
    seconds = schedule.predict(found, chip).compute_s / 2
    return schedule.predict(found, chip.leaving_at(found.host_bytes / seconds)).exposed_s / seconds


@pytest.mark.weekly("*data*")
@pytest.mark.parametrize("mesh", [{"model": 4}, {"data": 2, "model": 2}], ids=str)
def test_a_sharded_gpt_hides_one_model_per_host_and_moves_its_output_layer_once(mesh, tmp_path):
    config, target = llama.get_config(), targets.find("cuda:a100:4x4")
    config.update(mesh=mesh, batch_size=2048, data={"context": 128})
    config.model.update(layers=2, width=512, heads=4, mlp=1024)
    run = build_for(config, target)
    found = with_streams(run, target, tmp_path)
    assert found.host_bytes == pytest.approx(run.program.model.bytes, rel=0.01)
    assert exposed_share(found, target.chip) < 0.05
    assert (
        sum(x.device_bytes for x in found.transfers if not x.is_gossip)
        < 2 * run.program.model.bytes
    )
    if "data" not in mesh:
        shard = 2 * 32_000 * 512 // 4
        assert sum(x.kind == "all-gather" and x.bytes == shard for x in found.transfers) == 1


@pytest.mark.parametrize(
    ("options", "models", "is_hidden"),
    [
        (dict(mesh={"data": 4}), 1, True),
        (dict(mesh={"data": 4}, topology="ring"), 2, HAS_GROUPS),
        (dict(mesh={"model": 4}, topology="ring"), 2, HAS_GROUPS),
        (dict(mesh={"model": 4}, disable_passes="second_stream"), 1, False),
        (dict(mesh={"data": 4}, algorithm="allreduce", wire_dtype="bfloat16"), 0.75, False),
    ],
    ids=str,
)
def test_the_streams_and_traffic_of_a_users_model(options, models, is_hidden, tmp_path):
    target = targets.find("cuda:a100:4x4")
    run = built(target, nodes=4, **options)
    found = with_streams(run, target, tmp_path)
    assert found.host_bytes == models * run.program.model.bytes == run.traffic.bytes_sent(0)
    assert (exposed_share(found, target.chip) < 0.05) == is_hidden
    if "model" in options["mesh"]:
        assert found.holds_up_nodes != is_hidden


@pytest.mark.skipif(not HAS_GROUPS, reason="needs XLA's groups of collectives")
def test_each_part_of_a_sharded_model_leaves_for_both_neighbours_at_once():
    target = targets.find("cuda:a100:4x2")
    fields = dict(nodes=4, mesh={"model": 2}, topology="ring")
    run = built(target, optimizer=None, algorithm="decentralized_adamw", **fields)
    found = audit_run(run, target).phases[0].schedule
    assert len(found.gossip) == run.program.gossip.parts == 3
    assert found.host_bytes == 2 * run.program.model.bytes
    assert min(found.share_in_flight([x]) for x in found.gossip) > 0.1
