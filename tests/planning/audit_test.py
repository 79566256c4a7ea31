"""Tests the HLO parser and roofline model on worked examples, and audits of real steps."""

import dataclasses
import importlib.util
import json
import subprocess
import sys
import types

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from configs import llama, quickstart, stdlib_gpt
from jaxdec import nodes
from jaxdec.config import communication
from jaxdec.config.settings import resolve
from jaxdec.errors import ConfigError
from jaxdec.planning.audit import audit, memory, report, targets
from jaxdec.planning.audit.schedule import Collective, Operation, Schedule, predict, read
from jaxdec.run.build import build
from jaxdec.tools import command
from jaxdec.xla import compiler
from jaxdec.xla.compiled import hlo
from tests.support.hlo_samples import GPU, TPU, TPU_LOOP

CHIP = targets.Chip(flops=100.0, memory_rate=1e3, link_rate=1e9, network_rate=10.0, latency=0.5)


def test_a_gpus_module_is_read():
    module = hlo.HloModule(GPU)
    scheduled = list(module.scheduled())
    flops = {each.name: module.flops(name, each) for name, each in scheduled}
    assert flops["gemm"] == 2 * 4 * 4 * 8
    assert flops["while.1"] == 3 * 2 * 4 * 4 * 8
    assert sum(flops.values()) == 4 * 256
    kinds = [kind for _, each in scheduled if (kind := module.collective(each))]
    assert kinds == ["collective-permute", "all-reduce", "all-reduce"]
    start = module.computations["main"]["start"]
    assert sum(array.bytes for array in module.read("main", start)) == 4 * 8 * 4 + 10 * 2
    assert hlo.groups_of(start, 4) == [[0, 2], [2, 0], [1, 3], [3, 1]]
    assert hlo.groups_of(module.computations["talks"]["all-reduce.1"], 4) == [[0, 1], [2, 3]]


def test_a_tpus_convolutions_are_counted_without_padding():
    module = hlo.HloModule(TPU)
    found = {each.name: module.flops(name, each) for name, each in module.scheduled()}
    assert found["batched"] == 2 * 8 * 1024 * 512 * 64
    rows, columns = 2 + 3 + 3 + 3 + 2, 2 + 3 + 3 + 3 + 2
    assert found["padded"] == 2 * 2 * 7 * 3 * rows * columns


def test_tpu_trip_counts_come_from_the_loop_condition():
    module = hlo.HloModule(TPU_LOOP)
    *_, (name, loop) = module.scheduled()
    assert module.trips(loop) == 3
    assert module.flops(name, loop) == 3 * 2 * 4**3


def test_a_loops_operations_take_their_time_one_after_another():
    """The loop runs three iterations of a matmul (1.28 s) and a sum (0.192 s)."""
    last = "ROOT %both = (s32[]{:T(128)}, f32[4,4]{1,0:T(4,128)}) tuple(%n, %xx)"
    assert last in TPU_LOOP
    text = TPU_LOOP.replace(
        last, f"%sum = f32[4,4]{{1,0:T(4,128)}} add(%xx, %x)\n  {last.replace('%xx', '%sum')}"
    )
    schedule = read(hlo.HloModule(text), nodes.make_mesh(node=1), hosts=[0])
    assert predict(schedule, CHIP).step_s == pytest.approx(3 * (1.28 + 0.192))


def test_cudnn_backward_convolutions_have_the_forward_flops():
    line = (
        "%x = f32[2,4,4,3]{3,2,1,0} parameter(0)\n  %y = f32[2,4,4,7]{3,2,1,0} parameter(1)\n"
        "  ROOT %g = (f32[3,3,3,7]{3,2,1,0}, u8[0]{0}) custom-call(%x, %y), window={size=3x3 "
        'pad=1_1x1_1}, dim_labels=b01f_01io->b01f, custom_call_target="__cudnn$convBackwardFilter"'
    )
    module = hlo.HloModule(
        f"HloModule m, is_scheduled=true\n\nENTRY %main (x: f32[]) -> f32[] {{\n  {line}\n}}"
    )
    found = sum(module.flops(name, each) for name, each in module.scheduled())
    assert found == 2 * 2 * 3 * 7 * (2 + 3 + 3 + 2) ** 2


def test_a_fusion_reads_only_its_slices():
    module = hlo.HloModule("""HloModule m, is_scheduled=true

%taken (p: f32[100], q: f32[10], i: s32[]) -> f32[10] {
  %q = f32[10]{0} parameter(1)
  %i = s32[] parameter(2)
  %p = f32[100]{0} parameter(0)
  %b = f32[100]{0} bitcast(%p)
  %s = f32[10]{0} slice(%b), slice={[0:10]}
  %d = f32[10]{0} dynamic-slice(%p, %i), dynamic_slice_sizes={10}
  %a = f32[10]{0} add(%s, %q)
  ROOT %r = f32[10]{0} add(%a, %d)
}

ENTRY %main (x: f32[100], y: f32[10], k: s32[]) -> f32[10] {
  %x = f32[100]{0} parameter(0)
  %y = f32[10]{0} parameter(1)
  %k = s32[] parameter(2)
  ROOT %f = f32[10]{0} fusion(%x, %y, %k), kind=kLoop, calls=%taken
}
""")
    assert module.bytes_read("main", module.computations["main"]["f"]) == 4 * (2 * 10 + 10 + 1)


def test_in_place_updates_write_only_the_update():
    """TPUs pack a model this way, leaf by leaf into a flat array."""
    module = hlo.HloModule("""HloModule m, is_scheduled=true

%packs (p: f32[100], q: f32[2,5], r: f32[7]) -> (f32[100], f32[7]) {
  %p = f32[100]{0} parameter(0)
  %q = f32[2,5]{1,0} parameter(1)
  %flat = f32[10]{0} bitcast(%q)
  %at = s32[] constant(20)
  %first = f32[100]{0} dynamic-update-slice(%p, %flat, %at)
  %r = f32[7]{0} parameter(2)
  %second = f32[100]{0} dynamic-update-slice(%first, %r, %at)
  %negated = f32[7]{0} negate(%r)
  ROOT %both = (f32[100]{0}, f32[7]{0}) tuple(%second, %negated)
}

%adds (p: f32[100], q: f32[10], i: s32[]) -> f32[100] {
  %p = f32[100]{0} parameter(0)
  %q = f32[10]{0} parameter(1)
  %i = s32[] parameter(2)
  %new = f32[100]{0} dynamic-update-slice(%p, %q, %i)
  ROOT %sum = f32[100]{0} add(%new, %p)
}

ENTRY %main (x: f32[100], y: f32[2,5], z: f32[7], k: s32[]) -> f32[100] {
  %x = f32[100]{0} parameter(0)
  %y = f32[2,5]{1,0} parameter(1)
  %z = f32[7]{0} parameter(2)
  %k = s32[] parameter(3)
  %f = (f32[100]{0}, f32[7]{0}) fusion(%x, %y, %z), kind=kLoop, calls=%packs
  %part = f32[10]{0} dynamic-slice(%x, %k), dynamic_slice_sizes={10}
  %alone = f32[100]{0} dynamic-update-slice(%x, %part, %k)
  ROOT %g = f32[100]{0} fusion(%alone, %part, %k), kind=kLoop, calls=%adds
}
""")
    lines = module.computations["main"]
    moved = {
        name: (module.bytes_read("main", lines[name]), module.bytes_written("main", lines[name]))
        for name in ("f", "part", "alone", "g")
    }
    assert moved == {
        "f": (4 * (10 + 7), 4 * (10 + 7 + 7)),
        "part": (4 * 10, 4 * 10),
        "alone": (4 * (10 + 1), 4 * 10),
        "g": (4 * (100 + 10 + 1), 4 * 100),
    }


def test_unscheduled_modules_are_rejected():
    with pytest.raises(ValueError, match="not the text of a scheduled module: 'HloModule x'"):
        hlo.HloModule("HloModule x\n")


def test_a_schedule_is_read():
    schedule = read(hlo.HloModule(GPU), nodes.make_mesh(node=2, model=2), hosts=[0, 0, 1, 1])
    permute, *reduces = schedule.transfers
    assert (permute.kind, permute.axes, permute.bytes) == ("collective-permute", ("node",), 148)
    assert (permute.device_bytes, permute.host_bytes) == (148, 2 * 148)
    assert [each.axes for each in reduces] == [("model",)] * 2
    assert [each.host_bytes for each in reduces] == [0.0] * 2
    assert [each.device_bytes for each in reduces] == [40.0] * 2
    assert schedule.gossip == [permute]
    assert schedule.share_in_flight([permute]) == 1.0
    assert schedule.share_in_flight(reduces) == 0.0
    assert schedule.spans_all_products([permute])
    assert not schedule.spans_all_products(reduces)


def _transfer(start, done, host_bytes=20.0, axes=("node",)):
    return Collective("collective-permute", axes, 20, 20.0, host_bytes, start, done)


@pytest.mark.parametrize(
    ("transfers", "step", "exposed"),
    [
        ([], 3.0, 0.0),
        ([_transfer(0, 5)], 3.0, 0.0),  # 2.5 s of transfer overlap 3 s of compute
        ([_transfer(3, 5)], 4.5, 1.5),  # overlaps only the last second
        ([_transfer(3, 3)], 5.5, 2.5),  # a synchronous transfer overlaps nothing
        ([_transfer(0, 5), _transfer(1, 6)], 5.0, 2.0),  # they share a link
        ([_transfer(3, 3, axes=("model",))], 5.5, 0.0),
        ([_transfer(0, 5), _transfer(1, 6, host_bytes=0.0)], 3.0, 0.0),  # separate links
    ],
)
def test_a_replay_takes_the_time_worked_out_by_hand(transfers, step, exposed):
    none = Operation()
    operations = [none, none, Operation(200.0), none, Operation(50.0, 1e3), none, none]
    found = predict(Schedule(operations, transfers), CHIP)
    assert (found.step_s, found.exposed_s) == pytest.approx((step, exposed))
    assert found.compute_s == pytest.approx(3.0)
    assert sum(span.seconds for span in found.spans if span.lane == "compute") == pytest.approx(3)


@pytest.mark.parametrize(("stream", "exposed", "overlap"), [("0", 2.5, 0.0), ("1", 0.0, 1.0)])
def test_a_gather_waits_for_gossip_on_its_stream(stream, exposed, overlap):
    gossip = dataclasses.replace(_transfer(0, 4), stream=stream)
    gather = dataclasses.replace(_transfer(1, 2, 0.0, ("model",)), stream="0")
    step = Schedule([*[Operation()] * 3, Operation(300.0), Operation()], [gossip, gather])
    assert predict(step, dataclasses.replace(CHIP, gpu={})).exposed_s == pytest.approx(exposed)
    assert step.share_in_flight([gossip]) == overlap


@pytest.mark.parametrize("stream", ["0", None])
def test_a_gather_waits_until_gossip_on_another_stream_has_been_launched(stream):
    first, second = (dataclasses.replace(_transfer(i, 4), stream="1") for i in (0, 1))
    gather = dataclasses.replace(_transfer(2, 2, 0.0, ("model",)), stream=stream)
    step = Schedule([*[Operation()] * 3, Operation(600.0), Operation()], [first, second, gather])
    assert predict(step, dataclasses.replace(CHIP, gpu={})).exposed_s == pytest.approx(2.5)
    assert (step.share_in_flight([first]), step.share_in_flight([second])) == (0, 1)


@pytest.mark.parametrize(
    ("text", "groups"),
    [
        ("{}", [[0, 1, 2, 3]]),
        ("{{0, 3}, {1, 2}}", [[0, 3], [1, 2]]),
        ("[2,2]<=[4]", [[0, 1], [2, 3]]),
        ("mesh['a'=2,'b'=1,'c'=2] {'c','b','a'}", [[0, 2, 1, 3]]),
        ("mesh['a'=2,'b'=2], device_ids=([2,2]T(1,0)) {'b'}", [[0, 2], [1, 3]]),
        ("mesh['a'=2,'b'=2], device_ids=(3,0,1,2) {'a'}", [[3, 1], [0, 2]]),
        ("mesh['a'=4] {'a':(1)2}", [[0, 2], [1, 3]]),
        ("mesh['a'=4] {'a':(2)2}", [[0, 1], [2, 3]]),
        ("mesh['a'=4] {}", [[0], [1], [2], [3]]),
    ],
)
def test_every_form_of_replica_groups_is_read(text, groups):
    line = hlo.Instruction("r", "all-reduce", (), (), f"replica_groups={text}, to_apply=%sum")
    assert hlo.groups_of(line, 4) == groups


def test_an_asynchronous_fusion_costs_only_the_slice_that_it_reads():
    module = hlo.HloModule("""HloModule m, is_scheduled=true
%row (p: f32[9,2]) -> f32[1,2] {
  %p = f32[9,2] parameter(0)
  ROOT %s = f32[1,2] slice(%p), slice={[0:1], [0:2]}
}
ENTRY %main (x: f32[9,2]) -> f32[1,2] {
  %x = f32[9,2] parameter(0)
  %a = ((f32[9,2]), f32[1,2], u32[]) fusion-start(%x), kind=kLoop, calls=%row
  ROOT %b = f32[1,2] fusion-done(%a)
}""")
    assert read(module, nodes.make_mesh(1), [0]).operations == [Operation(0, 16)]


@pytest.mark.slow
def test_audit_of_a_cpu_mesh_matches_expected_counts():
    config = quickstart.get_config()
    config.model.hidden = (32,)
    found = audit(config, targets.find("cpu:8"))
    assert sorted(found.phases) == [0, 1, 2]
    size = 4 * (64 * 32 + 32 + 32 * 10 + 10)
    batch = config.batch_size // 8
    results = report.to_json(found)
    for phase, compiled in found.phases.items():
        entry = results["phases"][phase]
        assert entry["counts"]["other"] == {}
        assert set(entry["counts"]["gossip"]) == {"collective-permute"}
        assert entry["gossip_bytes"] == entry["host_bytes"] == entry["least_host_bytes"] == size
        # The first layer's input has no gradient.
        products = sum(operation.flops for operation in compiled.schedule.operations)
        assert products == 2 * batch * (2 * 64 * 32 + 3 * 32 * 10)
        assert entry["exposed_gossip_bytes"] == size  # XLA on CPU does not overlap
        assert entry["predicted"]["exposed_s"] > 0
    assert set(results["allreduce"]["counts"]["gossip"]) == {"all-reduce"}
    assert report.timeline(found).axes[0].get_title(loc="left") == "phase 0"
    speedup = found.allreduce.prediction.step_s / found.phases[0].prediction.step_s
    assert f"{speedup:.2f} times as fast as those of an all-reduce" in results["verdict"]


@pytest.mark.slow
def test_hierarchical_gossip_sends_one_model_per_host():
    config = quickstart.get_config()
    config.topology.name = "alternating_exponential_ring"
    config.topology.local = config.mesh.local = 4
    config.model.hidden = (32,)
    eight = targets.find("cpu:8")
    target = dataclasses.replace(eight, hosts=(0,) * 4 + (1,) * 4)
    found = report.to_json(audit(config, target, compares=False))["phases"]
    size = 4 * (64 * 32 + 32 + 32 * 10 + 10)
    # Leaves are padded to a multiple of the replicas that share them.
    merging = [entry for entry in found if entry["least_host_bytes"]]
    assert [entry["least_host_bytes"] for entry in merging] == [size]
    for entry in merging:
        assert entry["host_bytes"] == pytest.approx(size, rel=2e-3)
        assert set(entry["counts"]["gossip"]) == {
            "reduce-scatter",
            "collective-permute",
            "all-gather",
        }


@pytest.mark.slow
def test_a_step_computes_at_45_percent_of_the_peak_or_at_its_roofline():
    config = stdlib_gpt.get_config()
    config.update(nodes=1, batch_size=2, model={"layers": 1, "width": 16}, data={"context": 256})
    target = targets.find("cpu:1")

    def compiled(memory_rate):
        chip = dataclasses.replace(target.chip, memory_rate=memory_rate)
        return audit(config, dataclasses.replace(target, chip=chip), compares=False).phases[0]

    weights, attention = 512 * 6 * (12 * 16**2 + 256 * 16), 512 * 12 * 256 * 16
    fast, slow = compiled(1e15), compiled(1.0)
    assert fast.prediction.step_s == pytest.approx((weights + attention) / 100e9 / 0.45)
    assert sum(x.flops for x in slow.schedule.operations) == weights
    assert slow.prediction.step_s == pytest.approx(sum(x.bytes for x in slow.schedule.operations))
    assert slow.compute_source.startswith("the roofline")


@pytest.mark.parametrize(
    ("kind", "sent"), [("all-reduce", 56), ("reduce-scatter", 28), ("all-gather", 224)]
)
def test_a_ring_has_a_step_for_each_device_of_each_host(kind, sent):
    module = hlo.HloModule(f"""HloModule m, is_scheduled=true
ENTRY %main (x: f32[8]) -> f32[8] {{
  %x = f32[8] parameter(0)
  ROOT %y = f32[8] {kind}(%x), replica_groups={{}}
}}""")
    assert read(module, nodes.make_mesh(8), [0] * 4 + [1] * 4).host_bytes == sent


def _options(config):
    return communication.compiler_options(resolve(config), "gpu")


@pytest.mark.parametrize(
    ("name", "order", "in_flight"),
    [
        ("accumulated_adamw", None, 2),
        ("accumulated_adamw", "atc", 32),
        ("allreduce", None, 32),
        ("awc_dmsgd", None, 2),
        ("decentlam", None, 32),
        ("decentlam", "awc", 2),
        ("dmsgd", None, 32),
    ],
)
def test_gradient_dependent_gossip_is_sent_in_groups(name, order, in_flight):
    config = quickstart.get_config()
    config.algorithm.update({"name": name, "order": order})
    limit = "xla_gpu_experimental_parallel_collective_overlap_limit"
    assert _options(config)[limit] == in_flight
    config.compiler_options = f"{limit}=1"
    assert _options(config)[limit] == 1


def test_collectives_within_a_node_do_not_block_gossip():
    config = quickstart.get_config()
    limit = "xla_gpu_experimental_parallel_collective_overlap_limit"
    found = []
    for axis, size in (("data", 1), ("data", 2), ("model", 2)):
        config.mesh.update({"data": 1, "model": 1} | {axis: size})
        found.append(_options(config)[limit])
    assert found == [2, 32, 32]


@pytest.mark.parametrize(
    ("graph", "fields", "in_flight"),
    [
        ("ring", {}, 2),
        ("exponential", {}, 32),
        ("complete", {}, 2),  # an exact mean, one transfer
        ("alternating_exponential_ring", {"topology.local": 4}, 32),
        ("alternating_exponential_ring", {"topology.local": 4, "mesh.local": 4}, 2),
        ("exponential", {"algorithm.name": "allreduce"}, 32),
    ],
)
def test_the_overlap_limit_covers_all_neighbours(graph, fields, in_flight):
    config = quickstart.get_config()
    config.update_from_flattened_dict({"topology.name": graph} | fields)
    limit = "xla_gpu_experimental_parallel_collective_overlap_limit"
    assert _options(config)[limit] == in_flight


def test_only_hierarchical_gossip_combines_all_gathers():
    """A sharded model is gathered layer by layer, not all at once."""
    config = quickstart.get_config()
    whole = "xla_gpu_all_gather_combine_threshold_bytes"
    found = []
    for local, model in ((1, 1), (2, 1), (1, 2), (2, 2)):
        config.mesh.update({"local": local, "model": model})
        found.append(whole in _options(config))
    assert found == [False, True, False, False]


@pytest.mark.parametrize(
    ("fields", "is_grouped"),
    [
        ({"topology.name": "one_peer_exponential"}, True),
        ({"topology.name": "exponential"}, True),
        (
            {"topology.name": "alternating_exponential_ring", "topology.local": 2},
            False,
        ),  # some nodes are idle
        ({"topology.name": "one_peer_exponential", "mesh.data": 2}, False),
        ({"algorithm.name": "allreduce"}, False),
    ],
)
def test_nccl_subgroups_are_used_only_if_no_device_is_idle(fields, is_grouped):
    """XLA would wait forever for a device that skips a round."""
    config = quickstart.get_config()
    config.update_from_flattened_dict(fields)
    found = _options(config)
    (option,) = compiler.IF_IN_GROUPS["gpu"]
    assert (option in found) is is_grouped
    jax.jit(lambda x: x + 1, compiler_options={option: True})(1.0)  # XLA accepts the option


AER = {"topology.name": "alternating_exponential_ring", "topology.local": 2}


@pytest.mark.parametrize(
    ("fields", "parts", "is_beside"),
    [
        ({}, 3, True),
        ({"topology.name": "exponential"}, 9, True),
        ({"topology.name": "exponential", "wire_dtype": "int8"}, 9, True),
        ({"topology.name": "exponential", "accumulate": 2}, 9, True),
        ({"topology.name": "exponential", "accumulate": 4}, 4, True),
        ({"topology.name": "exponential", "accumulate": 4, "wire_dtype": "int8"}, 1, False),
        ({"topology.name": "exponential", "accumulate": 32}, 1, True),
        ({"topology.name": "exponential", "mesh.model": 8}, 3, True),
        ({"topology.name": "exponential", "mesh.model": 8, "accumulate": 4}, 1, False),
        ({"topology.name": "complete"}, 1, True),
        ({"algorithm.order": "atc"}, 1, False),
        (AER | {"mesh.local": 2}, 1, True),
    ],
    ids=str,
)
def test_models_are_sent_in_chunks_to_save_memory(fields, parts, is_beside):
    config = quickstart.get_config()
    config.lift = "mesh"
    config.update_from_flattened_dict(fields)
    settings = resolve(config)
    assert communication.make_gossip(settings, "gpu", size=500e6).parts == parts
    assert communication.make_gossip(settings, "gpu", size=1e6).parts == 1
    assert communication.make_gossip(settings, "cpu", size=500e6).parts == 1
    assert communication.overlaps_gradient(settings, "gpu") == is_beside
    assert not communication.overlaps_gradient(settings, "cpu")


CHOCO = {"name": "choco", "compressor": "top_k", "keep": 0.1, "consensus_rate": 0.4}


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{"wire_dtype": "int8"}, {"algorithm": CHOCO}], ids=str)
def test_compression_reduces_the_bytes_per_host(fields):
    """Stochastic rounding adds loops, which XLA on CPU wraps in calls."""
    config = quickstart.get_config()
    config.topology.name = "ring"
    config.model.hidden = ()
    config.update(fields)
    (entry,) = report.to_json(audit(config, targets.find("cpu:8")))["phases"]
    assert entry["host_bytes"] == pytest.approx(entry["least_host_bytes"])
    assert entry["host_bytes"] < 0.3 * 2 * 4 * (64 * 10 + 10)


@pytest.mark.slow
def test_data_parallel_collectives_do_not_count_as_gossip():
    config = quickstart.get_config()
    config.nodes = 4
    config.mesh.data = 2
    config.topology.name = "ring"
    config.model.hidden = ()
    entry = report.to_json(audit(config, targets.find("cpu:8")))["phases"][0]
    assert set(entry["counts"]["other"]) == {"all-reduce", "all-gather"}
    axes = {each["axis"] for each in entry["collectives"]}
    assert axes == {"node", "data"}


@pytest.mark.slow
@pytest.mark.weekly("tensor")
@pytest.mark.parametrize("style", ["fsdp", "tensor"])
def test_each_device_gossips_its_own_shard(style):
    config = stdlib_gpt.get_config()
    fields = {"layers": 1, "heads": 4, "width": 32}
    config.update_from_flattened_dict({f"model.{name}": value for name, value in fields.items()})
    config.update({"nodes": 2, "batch_size": 16, "mesh": {"model": 4}, "model_parallel": style})
    config.data.context = 16
    entry = report.to_json(audit(config, targets.find("cpu:8"), compares=False))["phases"][0]
    model = 4 * (256 * 32 + 12 * 32**2)
    rest = 4 * (16 * 32 + (3 + 1 + 4 + 1 + 2 * 3) * 32)
    assert entry["counts"]["gossip"].keys() == {"collective-permute"}
    assert model / 4 < entry["gossip_bytes"] < model / 4 + rest
    others = entry["counts"]["other"]
    if style == "fsdp":  # only parameters are gathered, not the larger activations
        assert others.keys() == {"all-gather", "all-reduce"}
        gathered = [each["bytes"] for each in entry["collectives"] if each["kind"] == "all-gather"]
        assert max(gathered) == 4 * (256 * 32) / 4
    else:
        assert others["all-reduce"] > 0
    by_axis = {each["axis"] for each in entry["collectives"] if each["kind"] in others}
    assert by_axis == {"model"}


@pytest.mark.slow
@pytest.mark.skipif(importlib.util.find_spec("libtpu") is None, reason="audit-tpu is not installed")
def test_gossip_is_hidden_on_a_tpu(tmp_path):
    """In such a small model, the compiler interleaves packing with the matmuls."""
    done = subprocess.run(
        [
            *(sys.executable, "-m", "jaxdec", "audit", "--config=configs/quickstart.py"),
            *("--target=tpu:v5e:2x4", f"--json={tmp_path / 'audit.json'}"),
            *("--config.model.hidden=(256,256)", f"--timeline={tmp_path / 'audit.png'}"),
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads((tmp_path / "audit.json").read_text())
    assert len(found["phases"]) == 3
    for entry in found["phases"]:
        assert entry["counts"]["gossip"].keys() == {"collective-permute"}
        assert entry["exposed_gossip_bytes"] == 0
        assert entry["flops_in_flight_share"] > 0.5
    assert (tmp_path / "audit.png").stat().st_size > 1000


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("gpu", "is unknown; use cuda:h100:HOSTSxDEVICES"),
        ("cpu:0", "is unknown; use"),
        ("cuda:h10:2x8", "the cuda chip 'h10' is unknown; did you mean h100"),
        ("cuda:h100:two", "'two' is not a valid shape; use one such as 2x8"),
        ("cuda:h100:2x2x2", "use cuda:h100:HOSTSxDEVICES"),
        ("cpu:64", "JAX was started with 8 CPU devices; set JAX_NUM_CPU_DEVICES=64"),
    ],
)
def test_bad_targets_are_named(target, message):
    with pytest.raises(ConfigError, match=message):
        targets.find(target)


@pytest.mark.parametrize(
    ("target", "extra"), [("cuda:h100:2x8", "audit-cuda"), ("tpu:v5e:4x4", "audit-tpu")]
)
def test_a_missing_plug_in_is_named_with_its_extra(target, extra, monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=rf"not installed; pip install 'jaxdec\[{extra}\]'"):
        targets.find(target)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"mesh.data": 2}, "need 2 devices each, .* has 8; use --config.nodes=4"),
        ({"mesh.model": 3}, "need 3 devices each, .* has 8; use a config.mesh whose"),
        ({"engine": "host"}, "config.engine='host' cannot be audited, .* use --config.engine=spmd"),
        ({"compiler_options": "xla_nope=1"}, "No such compile option: 'xla_nope'; use options"),
    ],
)
def test_configs_that_do_not_match_the_target_are_rejected(fields, message):
    config = quickstart.get_config()
    config.update_from_flattened_dict(fields)
    with pytest.raises(ConfigError, match=message):
        audit(config, targets.find("cpu:8"))


@pytest.mark.parametrize(
    ("name", "suffix", "message"),
    [
        ("missing/audit.json", "", "No such file or directory; choose another path"),
        ("", "", "Is a directory; choose another path"),
        ("audit.txt", ".png", "use a name that ends in .png"),
    ],
)
def test_a_file_that_cannot_be_written_is_named_before_compiling(name, suffix, message, tmp_path):
    flag = types.SimpleNamespace(name="out", value=str(tmp_path / name))
    with pytest.raises(ConfigError, match=message):
        command.output(flag, suffix)


def test_a_sharded_batch_keeps_its_rows():
    mesh = nodes.make_mesh(node=2, data=2, devices=jax.devices()[:4])
    x = jnp.arange(16.0).reshape(2, 8)
    placed = jax.device_put(x, NamedSharding(mesh, PartitionSpec("node", "data")))
    total = nodes.on_mesh(lambda x: x.sum(), mesh, donate_argnums=())(placed)
    assert total.tolist() == [28.0, 92.0]


def _with_memory(size, platform="tpu"):
    target = targets.find("cpu:8")
    chip = dataclasses.replace(target.chip, memory=size)
    return dataclasses.replace(target, chip=chip, platform=platform)


@pytest.mark.slow
def test_every_stage_counts_the_state_and_its_own_buffers():
    config = quickstart.get_config()
    config.algorithm.name, config.model.hidden = "decentralized_adamw", (512,)
    config.eval_batch = 360
    found = audit(config, _with_memory(10**6), [0], compares=False, all_stages=True)
    model = 4 * (64 * 512 + 512 + 512 * 10 + 10)
    state, peaks = found.memory.state, report.to_json(found)["memory"]["peaks"]
    assert state == pytest.approx(3 * model, rel=0.02)  # parameters and two moments
    assert peaks["initialization"] >= state
    assert peaks["step"] == found.phases[0].peak_memory
    assert peaks["evaluation"] >= state + model + 4 * 360 * 512  # the mean model and activations
    assert "config.eval_batch below 360" in found.memory.advice[-1]
    assert [column.header for column in report.tables(found)[-1].columns][1:4] == list(peaks)


@pytest.mark.parametrize(
    ("state", "temporary", "advice"),
    [
        (10, 65, None),
        (10, 70, "Try XLA_CLIENT_MEM_FRACTION=0.9, or"),
        (10, 90, "Try config.model.remat=True, or config.model.dtype=bfloat16, or config.accum"),
        (95, 5, "needs 100 GB per device, and 75 GB are available. Try a config.mesh.model above"),
    ],
)
def test_a_step_that_does_not_fit_names_the_options_that_help(state, temporary, advice):
    config = stdlib_gpt.get_config()
    config.model.layers = 1
    step = dict.fromkeys(("argument", "output", "alias"), state * 1e9)
    step["temporary"] = temporary * 1e9
    run, target = build(config, abstract=True), _with_memory(10**11, "cuda")
    found = memory.summarize(run.evaluator, target, [dict.fromkeys(step, 0)], [step], []).advice
    assert found == [] if advice is None else advice in found[-1]


@pytest.mark.slow
def test_fsdp_gathers_scanned_layers_one_at_a_time():
    config = llama.get_config("1b")
    config.mesh.model, config.batch_size, config.data.context = 2, 8, 16
    config.data.vocabulary = 16
    config.model.update(layers=6, width=32, heads=4, mlp=128, dtype="float32")
    step = audit(config, targets.find("cpu:8"), [0], compares=False).phases[0]
    gathered = [each.bytes for each in step.schedule.transfers if each.kind == "all-gather"]
    assert max(gathered) == 4 * 32 * 128 // 2  # one device's shard of one MLP kernel


@pytest.mark.parametrize(("scan", "chunks"), [(False, 3), (True, 1)])
def test_a_scanned_model_is_sent_in_one_chunk(scan, chunks, monkeypatch):
    monkeypatch.setitem(compiler.PARTS, "cpu", compiler.PARTS["gpu"])
    config = llama.get_config("1b")
    config.mesh.model, config.model.layers, config.model.scan_layers = 2, 1, scan
    assert build(config, abstract=True).program.gossip.parts == chunks
