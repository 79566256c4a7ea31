"""`jaxdec plan` predicts the traffic of the program that the compiler makes of a config."""

import dataclasses
import json
import re

import jax
import pytest

import jaxdec
from configs import quickstart
from jaxdec.config import variants
from jaxdec.planning import token_cost
from jaxdec.planning.audit import audit, targets
from jaxdec.planning.runtime import options, report
from jaxdec.planning.runtime.profile import ModelProfile, Profile
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.model import step_seconds
from jaxdec.runtime_model.network import Everyone, Link
from jaxdec.tools.plan import for_config
from tests.support import methods, runs

BYTES = 4 * (65 * 256 + 257 * 10)
RING = {"topology.name": "alternating_exponential_ring", "topology.local": 4}
PAIRS = RING | {"topology.local": 2}


@pytest.fixture(autouse=True)
def costly_delay(monkeypatch):
    """Keeps the delayed all-reduce from winning, unless a test gives it another cost."""
    monkeypatch.setattr(token_cost, "DELAYED", {1: 9.0})


def config_of(fields):
    config = quickstart.get_config()
    config.update_from_flattened_dict({"model.hidden": (256,)} | fields)
    return config


def profile_of(devices, **fields):
    fields = {"engine": "spmd", "inside": Link(1e11), "between": Link(1e6)} | fields
    model = ModelProfile("mlp", BYTES, buckets=4)
    return Profile("hosts", model=model, compute=Compute(0.3), devices=devices, **fields)


def planned(config, profile):
    traffic = options.traffic_of(config, profile)
    return options.options(profile, config, traffic, config.nodes, steps=10, draws=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "devices"),
    [
        (RING, 4),
        (RING, 2),
        (PAIRS, 4),
        (RING | {"disable_passes": "hierarchical_gossip"}, 4),
        (RING | {"wire_dtype": "int8", "mesh.local": 4}, 4),
        (RING | {"topology.mean_every": 2}, 4),
        (RING | {"algorithm.name": "dsgd", "local_steps": 2}, 4),
        (PAIRS | {"nodes": 4, "mesh.data": 2}, 4),
        ({"nodes": 2, "mesh.model": 4}, 4),
    ],
    ids=str,
)
@pytest.mark.weekly("*: 2}-4", "*}-2", "*'hierarchical_gossip'}-4")
def test_the_planned_traffic_is_that_of_the_compiled_step(fields, devices):
    config = config_of(fields)
    target = targets.find("cpu:8")
    target = dataclasses.replace(target, hosts=tuple(i // devices for i in range(8)))
    compiled = audit(config, target, compares=False).per_step["host_bytes"]
    own = next(each for each in planned(config, profile_of(devices, nics=2)) if each.is_own)
    assert 2 * own.nic_bytes == pytest.approx(compiled, rel=0.1)


@pytest.mark.parametrize(
    ("fields", "engine", "note"),
    [
        ({"wire_dtype": "bfloat16"}, "spmd", "wire_dtype='bfloat16'; .* config.mesh.local=4"),
        ({}, "host", "because of engine='host'$"),
    ],
)
def test_a_plan_says_why_each_node_sends_its_own_model(fields, engine, note):
    config, profile = config_of(RING | fields), profile_of(4, engine=engine)
    own = next(each for each in planned(config, profile) if each.is_own)
    assert own.name == "alternating_exponential_ring (node to node)"
    assert re.search(note, report.hierarchy_note(config, options.traffic_of(config, profile), 4))


@pytest.mark.slow
def test_plan_and_audit_follow_the_periods_of_a_registered_method():
    methods.des_loc()
    config = jaxdec.default_config()
    config.update(nodes=4, model={"hidden": (256,)}, topology={"name": "ring"})
    config.algorithm.name = "des_loc"
    found = audit(
        config, dataclasses.replace(targets.find("cpu:4"), hosts=(0, 1, 2, 3)), compares=False
    )
    least = {0: 0, 7: 2 * BYTES, 23: 4 * BYTES, 47: 6 * BYTES}
    assert found.least_host_bytes == least
    assert {phase: x.schedule.host_bytes for phase, x in found.phases.items()} == least
    profile = profile_of(1)
    own = next(each for each in planned(config, profile) if each.is_own)
    assert own.nic_bytes == pytest.approx(found.per_step["host_bytes"])
    assert own.nic_bytes == pytest.approx(2 * BYTES * (1 / 8 + 1 / 24 + 1 / 48))
    assert options.traffic_of(config, profile).overlap("host") == "step"
    assert own.seconds < 1.1 * profile.compute.mean


def test_all_reduce_overlaps_only_with_the_last_backward_pass():
    def seconds(accumulate):
        found = planned(config_of({"accumulate": accumulate}), profile_of(1, between=Link(1e5)))
        return next(each.seconds for each in found if each.name == options.ALL_REDUCE)

    # The first of four buckets is ready 0.15 s before the end of the gradient, or half of that.
    assert seconds(2) - seconds(1) == pytest.approx(0.075)


@pytest.mark.parametrize(("cost", "pays"), [(1.05, True), (2.0, False)])
def test_all_reduce_is_recommended_if_tokens_use_up_the_gain(cost, pays, monkeypatch):
    monkeypatch.setitem(token_cost.MEASURED, 4, cost)
    profile = profile_of(1, between=Link(BYTES / 0.3))
    found = planned(config_of({"nodes": 4, "wire_dtype": "bfloat16"}), profile)
    baseline = next(each for each in found if each.name == options.ALL_REDUCE)
    assert baseline.nic_bytes == pytest.approx(1.5 * BYTES / 2)
    # The all-reduce takes 0.225 s, and starts 0.15 s before the end of the gradient.
    assert baseline.seconds == pytest.approx(0.375)
    # In int4, 0.357 s × 1.04 times the tokens is a tie, which the exact all-reduce wins.
    assert found[0].name == ("one_peer_exponential" if pays else options.ALL_REDUCE)
    text = report.reasons(profile, 4, found)
    assert "300 ms of computation per step (from the profile)" in text
    assert ("use all-reduce" in text) != pays


@pytest.mark.slow
@pytest.mark.weekly("all-reduce")
@pytest.mark.parametrize(
    "fields",
    [
        {"wire_dtype": "int2", "nodes": 4, "mesh.data": 2, "topology.name": "complete"},
        {"wire_dtype": "int4", "nodes": 4, "mesh.data": 2, "algorithm.name": "allreduce"},
    ],
    ids=["gossip", "all-reduce"],
)
def test_plan_and_audit_count_few_bits_alike(fields):
    config = config_of(
        fields | {"algorithm.optimizer": "adamw" if "algorithm.name" in fields else None}
    )
    target = dataclasses.replace(targets.find("cpu:8"), hosts=(0, 0, 1, 1, 2, 2, 3, 3))
    compiled, found = audit(config, target, compares=False), planned(config, profile_of(2))
    [own] = [each for each in found if each.is_own]
    # The devices' shares and the nodes' slices are padded.
    assert compiled.per_step["host_bytes"] == pytest.approx(compiled.least_host_bytes[0], rel=0.05)
    assert compiled.per_step["host_bytes"] == pytest.approx(own.nic_bytes, rel=0.15)
    assert ("exponential" in {each.name for each in found}) == ("algorithm.name" in fields)


def run_plan(tmp_path, *flags):
    done = runs.call("plan", *flags, f"--json={tmp_path}/plan.json")
    assert done.returncode == 0, done.stderr
    return json.loads((tmp_path / "plan.json").read_text())["plans"][0]


@pytest.mark.slow
@pytest.mark.weekly("*'isolated'*", "*'mesh.data'*")
@pytest.mark.parametrize(
    ("fields", "rate", "method"),
    [
        ({"topology.name": "isolated"}, 1e3, "one_peer_exponential .* in int2"),
        (
            {"algorithm.name": "allreduce", "algorithm.optimizer": "momentum"},
            1e3,
            "one_peer_exponential .* in int2",
        ),
        ({"nodes": 16}, 2e5, "all-reduce in int4"),
        ({"mesh.data": 2}, 1e10, "all-reduce"),
    ],
    ids=str,
)
def test_the_recommended_method_mixes_and_its_flags_select_it(fields, rate, method, tmp_path):
    profile_of(2 if "mesh.data" in fields else 1, between=Link(rate)).save(tmp_path / "profile")
    fields = {"nodes": 4, "model.hidden": "(256,)", "steps": 2, "schedule.warmup_steps": 0} | fields
    flags = ["--config=quickstart", *(f"--config.{name}={x}" for name, x in fields.items())]
    plan = run_plan(tmp_path, *flags, f"--profile={tmp_path}/profile")
    assert re.fullmatch(method, plan["recommended"])
    chosen = re.search("Flags: (.*)", plan["verdict"])[1].split()
    again = run_plan(tmp_path, *flags, *chosen, f"--profile={tmp_path}/profile")
    assert "Flags: none" in again["verdict"]
    assert again["options"][0]["seconds"] == pytest.approx(plan["options"][0]["seconds"])


@pytest.mark.parametrize(
    "graph",
    [
        jaxdec.topology.isolated(4),
        jaxdec.topology.with_mean(jaxdec.topology.isolated(4), 2),
        jaxdec.topology.with_mean(jaxdec.topology.ring(32), 50),
    ],
    ids=lambda graph: graph.name,
)
def test_a_graph_that_hardly_mixes_has_no_known_cost(graph):
    assert token_cost.cost_of_config(config_of({}), graph) is None


@pytest.mark.parametrize(
    ("shapes", "first"),
    [
        (dict.fromkeys(range(20), (1000, 1000)), 0.5),  # A third, and a quarter of the rest.
        ({"tied": (20_000, 1000)}, 1),
        (dict.fromkeys(range(4), (5, 1000, 1000)), 1),
        ({"embedding": (5000, 1000)} | {str(i): (1000, 1000) for i in range(15)}, 2 / 3),
    ],
)
def test_embeddings_and_scanned_layers_are_summed_last(shapes, first):
    params = {name: jax.ShapeDtypeStruct(x, "float32") for name, x in shapes.items()}
    profile = dataclasses.replace(profile_of(1), model=ModelProfile("own", 80e6))
    assert options._sent_at(params, profile, 1)[0] == pytest.approx(first)


def test_the_compute_time_follows_the_batch_or_the_peak():
    config = config_of({"nodes": 2, "batch_size": 64, "mesh.data": 2})
    scaled = for_config(profile_of(2, batch=4 * 65), config, None).compute
    assert (scaled.mean, scaled.source) == (
        1.2,
        "from the profile, scaled to 4 times its batch size",
    )
    unmeasured = dataclasses.replace(profile_of(2, device="A100"), compute=Compute())
    flops = 2 * 16 * (2 * 64 * 256 + 3 * 256 * 10)
    assert for_config(unmeasured, config, None).compute.mean == pytest.approx(flops / 156e12 / 0.45)
    with pytest.raises(jaxdec.errors.ConfigError, match="the peak of device='A9'"):
        for_config(dataclasses.replace(unmeasured, device="A9"), config, None)


@pytest.mark.slow
def test_plan_and_audit_agree_on_a_measured_compute_time(tmp_path):
    flags = "--config=quickstart", "--config.nodes=4", "--config.model.hidden=(256,)"
    cluster = "--target=cpu:4", "--link=1Mbit/s", "--compute_seconds=0.3"
    done = runs.call("audit", *flags, *cluster, f"--json={tmp_path}/audit.json")
    assert "300 ms of computation per step (as measured)" in done.stdout
    audited = json.loads((tmp_path / "audit.json").read_text())
    transfer = BYTES / 125e3
    speedup = (0.3 + 1.5 * transfer) / (0.3 + transfer)
    assert audited["speedup"] == pytest.approx(speedup, rel=0.01)
    profile_of(1, engine="serial", between=Link(125e3, 50e-6)).save(tmp_path / "profile")
    plan = run_plan(tmp_path, *flags, f"--profile={tmp_path}/profile")
    [own] = [each for each in plan["options"] if each["is_own"]]
    assert own["speedup"][0] == pytest.approx(speedup, rel=0.01)
    assert plan["verdict"] in done.stdout


@pytest.mark.slow
def test_a_target_gives_the_plan_of_its_profile_and_the_header_has_its_rate(tmp_path):
    flags = "--config=quickstart", "--config.model.hidden=(256,)", "--compute_seconds=0.3"
    profile = profile_of(2, between=Link(1e9, 1e-5), inside=Link(300e9, 1e-5))
    dataclasses.replace(profile, model=ModelProfile("mlp", BYTES)).save(tmp_path / "profile")
    said, plans = [], []
    for cluster in (["--target=cuda:a100:2x2"], [f"--profile={tmp_path}/profile", "--nodes=4"]):
        done = runs.call("plan", *flags, *cluster, "--link=1Mbit/s", f"--json={tmp_path}/plan")
        said.append(done.stdout)
        plans.append(json.loads((tmp_path / "plan").read_text())["plans"][0]["options"])
    assert plans[0] == plans[1]
    assert "adds --config.batch_size=64 --config.nodes=4\ncuda:a100:2x2: mlp" in said[0]
    assert said[1].startswith("mlp, engine spmd, 0.001 Gbit/s per 2 devices")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ([], "pass either the hardware"),
        (["--target=cpu:4", "--profile=a.json"], "pass either the hardware"),
        (["--target=cuda:rtx4090:4x1"], "--config.mesh.data=1 --config.accumulate=5"),
    ],
)
def test_a_plan_needs_one_cluster_that_suits_the_config(flags, message):
    done = runs.call("plan", "--config=gpt2_small:fast", *flags)
    assert done.returncode == 2
    assert message in done.stderr


@pytest.mark.parametrize("transfer", [0.2, 0.5])
def test_a_delayed_step_takes_the_larger_of_computation_and_transfer(transfer, monkeypatch):
    monkeypatch.setattr(token_cost, "DELAYED", {1: 1.0, 16: 1.01})
    config = config_of({"nodes": 16})
    sent = next(x.nic_bytes for x in planned(config, profile_of(1)) if x.name.endswith("int4"))
    profile = profile_of(1, between=Link(sent / transfer), hidden=0.1)
    found = {each.name: each for each in planned(config, profile)}
    delayed = found[options.DELAYED_ALL_REDUCE]
    assert delayed.nic_bytes == found[options.ROUNDED_ALL_REDUCE].nic_bytes
    assert (delayed.seconds, delayed.tokens) == pytest.approx((max(0.3, transfer), 1.01))
    assert "--config.algorithm.delayed=True" in delayed.flags
    [own] = [each for each in planned(variants.with_delay(config), profile) if each.is_own]
    assert (own.name, own.flags) == (delayed.name, ())
    on_host = planned(config, dataclasses.replace(profile, engine="host"))
    assert delayed.name not in {each.name for each in on_host}


def test_gossip_costs_more_on_64_nodes_than_on_16():
    graphs = map(jaxdec.topology.one_peer_exponential, (16, 32, 64))
    few, between, many = (token_cost.cost_of_config(config_of({}), graph) for graph in graphs)
    assert many == token_cost.MEASURED[64] > few
    assert between == pytest.approx((few + many) / 2)


@pytest.mark.parametrize("overlap", ["none", "backward"])
@pytest.mark.parametrize("devices", [1, 2, 8])
def test_an_exchange_among_all_takes_as_long_as_its_single_messages(overlap, devices):
    profile = profile_of(devices, between=Link(1e6, 1e-3), inside=Link(1e7, 1e-4))
    single = dataclasses.replace(jaxdec.topology.complete(8), means=frozenset())
    found, expected = (
        step_seconds(profile.work, profile.network, graph, overlap, steps=10, draws=1)
        for graph in (Everyone(8, is_sum=False), single)
    )
    assert found == pytest.approx(expected)


def test_a_large_plan_builds_no_table_of_all_pairs_of_nodes(monkeypatch):
    monkeypatch.setattr(options, "MOST_DENSE", 4)
    monkeypatch.setattr(jaxdec.topology.core, "MAX_DENSE_NODES", 4)
    found = planned(config_of({"nodes": 8}), profile_of(1))
    assert {options.ROUNDED_ALL_REDUCE, "ring"} <= {each.name for each in found}


@pytest.mark.slow
def test_a_plan_is_for_the_engine_of_the_config(tmp_path):
    flags = "--config=quickstart", "--config.nodes=4", "--config.topology.name=ring"
    flags += "--target=cuda:a100:4x1", "--link=100Mbit/s", "--compute_seconds=0.01"
    plan = run_plan(tmp_path, *flags, "--config.engine=host")
    summed = next(x for x in plan["options"] if x["name"] == options.ALL_REDUCE)
    assert summed["seconds"] == pytest.approx(0.01 + summed["nic_bytes"] / 12.5e6, rel=0.01)
    assert "drift apart" not in plan["reasons"]
    plan = run_plan(tmp_path, *flags, "--config.engine=async")
    assert [x["name"] for x in plan["options"] if x["is_own"]] == ["AD-PSGD on ring"]
    assert re.search("AD-PSGD on ring, takes 10 ms per step.* drift apart", plan["reasons"])


RECIPE = """
from configs import quickstart
VARIANTS = "hosts", "longer"
def get_config(variant=""):
    config = quickstart.get_config()
    config.update(nodes=8, batch_size=64, model={"hidden": (256,)}, steps=200)
    if variant:
        config.update(nodes=2, mesh={"data": 4}, wire_dtype="int2")
        config.steps += variant == "longer"
    return config
"""


@pytest.mark.slow
def test_one_node_per_host_is_a_candidate_and_so_is_a_variant_that_fits(tmp_path):
    (tmp_path / "mine.py").write_text(RECIPE)
    flags = f"--config={tmp_path}/mine.py", "--target=cuda:a100:2x4", "--link=10kbit/s"
    found = run_plan(tmp_path, *flags, "--compute_seconds=0.01")["options"]
    [named] = [x for x in found if "as in" in x["name"]]
    assert (found[0], named["flags"]) == (named, [f"--config={tmp_path}/mine.py:hosts"])
    [merged] = [x for x in found if x["name"].endswith("one node per host")]
    again = run_plan(tmp_path, *flags, "--compute_seconds=0.01", *merged["flags"])["options"]
    [own] = [x for x in again if x["is_own"]]
    assert "--config.mesh.data=4" in merged["flags"]
    assert merged["seconds"] == pytest.approx(own["seconds"]) == named["seconds"]
