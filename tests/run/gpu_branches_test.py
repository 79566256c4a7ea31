"""Runs the code that only GPUs take, on a stand-in."""

import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from configs import transformer_wmt14
from jaxdec.config import sharing
from jaxdec.errors import ConfigError
from jaxdec.models import attention
from jaxdec.run import device_memory
from jaxdec.run.build import build
from jaxdec.run.program import Program
from jaxdec.xla.calls import cache
from jaxdec.xla.calls.dispatch import PhasedJit
from jaxdec.xla.cpu import memory
from tests.support.card import Card

X = np.random.default_rng(0).normal(size=(64, 256)).astype(np.float32)
W = X[:16, :16] / 4
FIELDS = dict(train=X, optimizer=optax.sgd(0.1), nodes=8, steps=2, batch_size=64, verbose=False)
FIELDS |= dict(lift="simulate", topology="ring")


def loss(w, x):
    """As in a CNN, the activations outweigh the parameters."""
    return jnp.mean(jnp.tanh(jnp.tanh(x[..., None] * w[None, :1]) @ w) ** 2)


def fit(**options):
    return jaxdec.fit(W, loss, **FIELDS | options)


def compare(**options):
    return jaxdec.compare(W, loss, variants={"ring": {}}, **FIELDS | options).results["ring"]


@pytest.fixture(scope="module")
def on_cpu():
    return fit().model


@pytest.fixture
def card(monkeypatch):
    monkeypatch.setattr(memory, "keep_freed", lambda: pytest.fail("it tuned the allocator"))
    return Card(monkeypatch)


PROGRAMS = {
    "loop": {},
    "steps": dict(disable_passes="step_loop"),
    "turns": dict(vmapped=False),
    "mesh": dict(lift="mesh"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_check_measures_the_executable_that_runs(name, on_cpu, card, monkeypatch):
    sizes = []
    monkeypatch.setattr(device_memory, "check", lambda run, size: sizes.append(size))
    card.memory = 10**8
    np.testing.assert_allclose(fit(**PROGRAMS[name]).model, on_cpu, atol=1e-6)
    assert sizes == [pytest.approx(card.peak, rel=0.03)]
    assert card.compiled.total() == 1
    [options] = card.options.values()
    assert options["xla_gpu_enable_latency_hiding_scheduler"]
    assert ("xla_gpu_collective_permute_connected_components" in options) == (name == "mesh")


@pytest.mark.slow
@pytest.mark.weekly("mesh")
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_nodes_that_must_be_vmapped_but_only_fit_in_turn_are_told_so(lift, card, tmp_path):
    fit(lift=lift, nodes=64, vmapped=False)
    card.memory = 2 * card.peak
    with pytest.raises(ConfigError, match=r"a step needs .* vmapped=False"):
        fit(lift=lift, nodes=64, vmapped=True, workdir=tmp_path / "run")
    fit(lift=lift, nodes=64, vmapped=False, workdir=tmp_path / "run")  # The workdir is still free.


@pytest.mark.slow
@pytest.mark.weekly("1.5-True")
@pytest.mark.parametrize(("room", "is_tiny"), [(1.5, False), (1.5, True), (8, True)])
def test_runs_are_stacked_if_they_fit(room, is_tiny, on_cpu, card, monkeypatch):
    """The number of tiny runs is not estimated, so only their stacked step is measured."""
    monkeypatch.setattr(device_memory, "is_tiny", lambda run: is_tiny)
    fit()
    one = card.peak
    card.memory = int(room * one)
    with jax.default_device(jax.devices()[0]):
        np.testing.assert_allclose(compare(seeds=3)[0].model, on_cpu, atol=1e-6)
    assert (card.peak > 2 * one) == (room > 3)
    assert card.compiled["jit_train_runs"] == (is_tiny or room > 3)


@pytest.mark.slow
@pytest.mark.parametrize(("seeds", "lift"), [(2, "mesh"), (8, "simulate")])
def test_a_comparison_uses_all_devices(seeds, lift, card, monkeypatch):
    monkeypatch.setattr(sharing, "SMALL_BYTES", 0)
    card.memory = 10**8
    assert {x.summary["lift"] for x in compare(seeds=seeds, nodes=16, lift="auto")} == {lift}


@pytest.mark.slow
def test_the_first_process_compiles_the_step_for_every_batch_shape(monkeypatch):
    config = transformer_wmt14.get_config("tiny")
    config.update(nodes=2, lift="mesh", topology={"name": "complete", "local": None})
    run, lowered = build(config, abstract=True), []
    monkeypatch.setattr(cache, "is_shared", lambda: True)
    monkeypatch.setattr(Program, "lower_packed", lambda _, phase, shape: (phase, shape))
    monkeypatch.setattr(device_memory, "_compile_once", lowered.extend)
    monkeypatch.setattr(PhasedJit, "peak_memory", lambda *_, phase: 0)
    device_memory.largest_step_bytes(run.program, [0, 1])
    assert run.program.batch_shapes > 1
    assert lowered == [(phase, i) for phase in (0, 1) for i in range(run.program.batch_shapes)]


@pytest.mark.parametrize(
    ("version", "capability", "found"), [("cuda 12090", "8.6", 8.6), ("rocm 7", "gfx942", 0)]
)
def test_only_nvidias_gpus_have_a_compute_capability(version, capability, found, monkeypatch):
    client = types.SimpleNamespace(platform_version=f"PJRT C API\n{version}")
    device = types.SimpleNamespace(client=client, compute_capability=capability)
    monkeypatch.setattr(jax, "local_devices", lambda backend=None: [device])
    assert attention._cuda_capability() == found
