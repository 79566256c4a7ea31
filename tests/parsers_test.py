"""Property tests for our parsers: valid input round-trips, and damage gives a one-line error."""

import gzip
import itertools
import json
import math

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from jaxdec.engines.asynchronous import trace
from jaxdec.engines.asynchronous.replica import KINDS, Events
from jaxdec.errors import ConfigError
from jaxdec.planning.audit import targets
from jaxdec.planning.runtime import profile, traces
from jaxdec.runtime_model.network import LEAST_USUAL_RATE
from jaxdec.xla.compiled import hlo
from tests.support.hlo_samples import GPU, TPU, TPU_LOOP

quick = settings(
    derandomize=True,
    deadline=None,
    max_examples=40,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
damage = st.lists(
    st.tuples(st.floats(0, 1), st.integers(0, 12), st.text('019 -.,=(){}[]"%\n\0eé', max_size=2)),
    min_size=1,
    max_size=3,
)


def damaged(content, changes):
    """Generates text or bytes with random deletions and insertions."""
    for place, length, new in changes:
        at = int(place * len(content))
        new = new if isinstance(content, str) else new.encode()
        content = content[:at] + new + content[at + length :]
    return content


def one_line(read, error):
    """Returns the parsed value, or None if parsing raised the expected one-line error."""
    try:
        return read()
    except error as raised:
        message = str(raised)
    assert len(message.splitlines()) == 1, message
    return None


@quick
@given(
    st.integers(1, 10**9).map(lambda number: number / 1000),
    st.sampled_from(["", *targets.UNITS]),
    st.booleans(),
)
def test_rates(number, prefix, is_bits):
    written = f"{number}{prefix}{'bit' if is_bits else 'B'}/s"
    expected = number * targets.UNITS.get(prefix, 1) / (8 if is_bits else 1)
    assert targets.rate("--link", written) == pytest.approx(expected)


@quick
@given(st.one_of(st.text(), st.from_regex(r"\d+(\.\d+)?\s*[kMGT]?(bit|B)/s")))
def test_invalid_rates(written):
    found = one_line(lambda: targets.rate("--link", written), ConfigError)
    assert found is None or 0 < found < math.inf


amounts = st.floats(1e-9, 1e15) | st.integers(1, 10**15)
rates = amounts.filter(lambda x: x >= LEAST_USUAL_RATE)  # Lower ones need a unit.
shares = st.floats(0.001, 1)
links = st.fixed_dictionaries(
    {"bandwidth": rates | st.sampled_from(["25Gbit/s", "9600bit/s"])},
    optional={"latency": st.floats(0, 9), "permute": shares, "all_reduce_latency": st.none()},
)
profiles = st.fixed_dictionaries(
    {
        "version": st.just(1),
        "machine": st.text(),
        "engine": st.sampled_from(sorted(profile.ENGINES)),
        "model": st.fixed_dictionaries({"name": st.text(), "bytes": amounts}),
        "compute": st.fixed_dictionaries({"mean": amounts}, optional={"std": st.floats(0, 9)}),
        "between": links,
    },
    optional={"inside": links, "hidden": shares, "update": st.floats(0, 9)},
)
values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.just(10**400),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(), inner, max_size=2),
    max_leaves=3,
)


@quick
@given(profiles)
def test_profiles_are_read_as_they_were_saved(tmp_path, written):
    path = tmp_path / "profile.json"
    path.write_text(json.dumps(written))
    found = profile.load(path)
    assert found.machine == written["machine"]
    found.save(path)
    assert profile.load(path) == found


@quick
@given(profiles, st.sampled_from(["", "model", "compute", "between"]), st.data(), damage)
def test_damaged_profiles(tmp_path, written, block, data, changes):
    path = tmp_path / "profile.json"
    path.write_text(damaged(json.dumps(written), changes))
    one_line(lambda: profile.load(path), ConfigError)
    inside = written[block] if block else written
    inside[data.draw(st.sampled_from(sorted(inside)) | st.text())] = data.draw(values)
    path.write_text(json.dumps(written))
    one_line(lambda: profile.load(path), ConfigError)
    one_line(lambda: profile.load(path, {"bandwidth": "1Gbit/s", "engine.x": "1"}), ConfigError)


numbers = st.integers(0, 2**40)
events = st.lists(st.tuples(st.integers(0, len(KINDS) - 1), numbers, numbers, st.floats(0, 1e9)))


@quick
@given(st.lists(events, min_size=1, max_size=3), damage)
def test_traces_of_workers(tmp_path, workers, changes):
    held = [Events(*zip(*each, strict=True)) if each else Events() for each in workers]
    marks = [trace.Mark(3, 1, ["a"] * len(held))]
    written = trace.Trace({"seed": 1}, 3, [0] * len(held), held, marks, [0])
    written.save(tmp_path)
    path = tmp_path / "trace_00000003.npz"
    found = trace.load(path)
    assert [list(each) for each in found.events] == [list(each) for each in held]
    assert (found.config, found.marks, found.lost) == ({"seed": 1}, marks, [0])
    path.write_bytes(damaged(path.read_bytes(), changes))
    one_line(lambda: trace.load(path), ValueError)


@quick
@given(st.lists(st.floats(1e-3, 10), min_size=1, max_size=5), st.data(), damage)
def test_traces_of_programs(tmp_path, seconds, data, changes):
    ran = [
        {
            "ph": "X",
            "ts": 2e7 * run,
            "dur": 1e6 * each,
            "args": {"hlo_op": "dot", "hlo_module": "step", "run_id": str(run)},
        }
        for run, each in enumerate(seconds)
    ]
    path = tmp_path / "vm.trace.json.gz"
    path.write_bytes(gzip.compress(json.dumps({"traceEvents": ran}).encode()))
    np.testing.assert_allclose(traces.step_seconds(tmp_path), seconds, rtol=1e-6)
    path.write_bytes(damaged(path.read_bytes(), changes))
    one_line(lambda: traces.step_seconds(tmp_path), ConfigError)
    ran[0][data.draw(st.sampled_from(sorted(ran[0])))] = data.draw(values)
    path.write_bytes(gzip.compress(json.dumps({"traceEvents": ran}).encode()))
    found = one_line(lambda: traces.step_seconds(tmp_path), ConfigError)
    assert found is None or np.all(np.isfinite(found))


names = st.from_regex(r"[a-z][a-z0-9_.\-]{0,8}", fullmatch=True)
arrays = st.lists(
    st.tuples(st.sampled_from(["f32", "bf16", "pred", "s8"]), st.lists(st.integers(0, 99))),
    min_size=1,
    max_size=3,
)


@quick
@given(names, names, arrays, st.lists(names, max_size=3), names, st.booleans())
def test_instructions(name, opcode, result, operands, value, is_root):
    types = [f"{dtype}[{','.join(map(str, dims))}]{{0:T(8,128)}}" for dtype, dims in result]
    whole = types[0] if len(types) == 1 else f"({', /*index=1*/'.join(types)})"
    reads = ", ".join(f"%{operand}" for operand in operands)
    line = f"  {'ROOT ' * is_root}%{name} = {whole} {opcode}({reads}), key={value}, calls=%{name}"
    module = hlo.HloModule(f"HloModule m, is_scheduled=true\nENTRY %e () -> f32[] {{\n{line}\n}}\n")
    (found,) = module.computations["e"].values()
    assert (found.name, found.opcode, found.called) == (name, opcode, (name,))
    assert [(each.dtype, list(each.dims)) for each in found.result] == result
    if opcode not in ("parameter", "constant"):
        assert list(found.operands) == operands
    assert found.attribute("key") == value


@quick
@given(st.sampled_from([GPU, TPU, TPU_LOOP]), damage)
def test_damaged_modules(written, changes):
    def ask():
        module = hlo.HloModule(damaged(written, changes))
        for name, each in itertools.islice(module.scheduled(), 100):
            module.flops(name, each)
            module.bytes_read(name, each)
            module.bytes_written(name, each)
            if module.collective(each):
                hlo.groups_of(each, 4)

    one_line(ask, ValueError)
