"""A run uses the devices and the memory that it reports, and its files move to a CPU and back."""

import gc
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.distributed.gpus import MEMORY_VARIABLES
from jaxdec.errors import ConfigError
from jaxdec.run import device_memory
from tests.programs import moving_run
from tests.support import gpus

pytestmark = [pytest.mark.gpu(only=True), pytest.mark.oldest]

SIZE = 2**18


def fit(model, target=0.0, **options):
    def loss(model, batch):
        return (sum(x[0] for x in model.values()) * batch.mean() - target) ** 2

    options = dict(nodes=2, steps=2, batch_size=2, verbose=False, lift="simulate") | options
    return jaxdec.fit(model, loss, train=np.ones((8, 1), "f"), optimizer=optax.sgd(0.1), **options)


def in_use():
    """Returns the size of the large arrays on the first GPU, in units of `SIZE` entries."""
    gc.collect()
    large = (x for x in jax.live_arrays() if x.size >= SIZE and x.devices() == {jax.devices()[0]})
    return sum({x.unsafe_buffer_pointer(): x.size for x in large}.values()) / SIZE


def test_the_initial_weights_leave_the_gpu():
    before, during = in_use(), []
    callbacks = [lambda _: during.append(in_use())]
    # The loop over steps, which only small runs use, does not donate its state.
    fit(lambda key: {"w": jnp.ones(SIZE)}, callbacks=callbacks, disable_passes="step_loop")
    assert round(during[-1] - before) == 2


@pytest.mark.parametrize("place", ["numpy", "cpu", "gpu"])
def test_frozen_weights_are_on_the_gpu_once(place, tmp_path):
    before, during = in_use(), []
    model = {"w": np.ones(1, "f"), "base": np.ones(SIZE, "f")}
    if place != "numpy":
        model = jax.device_put(model, jax.devices(place)[0])
    options = dict(trainable={"w": True, "base": False}, test=np.ones((2, 1), "f"), eval_every=1)
    for _ in ("trains", "opens the finished run"):
        callbacks = [lambda _: during.append(in_use())]
        result = fit(model, workdir=tmp_path, callbacks=callbacks, **options)
        assert result.model["base"].devices() == {jax.devices()[0]}
        assert round(during[-1] - before) == round(in_use() - before) == 1
        del result
    loaded = jaxdec.load(tmp_path, model).model
    assert round(in_use() - before) == loaded["base"][0] == 1


def test_a_run_on_the_cpu_says_so():
    with jax.default_device("cpu"):
        assert fit({"w": np.ones(1, "f")}).summary["device"] == "cpu"
        sizes = dict(layers=1, heads=2, width=16, dtype="bfloat16")
        gpt = nnx.eval_shape(lambda: jaxdec.models.Gpt((8,), 32, **sizes, rngs=nnx.Rngs(0)))
        assert gpt.describe_attention().startswith("attention: XLA")


def test_another_loss_is_refused_without_room_for_more_frozen_weights(tmp_path, monkeypatch):
    model = {"w": jnp.ones(1), "base": jnp.ones(SIZE)}
    monkeypatch.setattr(device_memory, "limit", lambda: 1.5 * model["base"].nbytes)
    options = dict(trainable={"w": True, "base": False}, workdir=tmp_path)
    fit(model, **options)
    fit(model, **options)
    with pytest.raises(ConfigError, match="loss or model"):
        fit(model, target=100.0, **options)


def test_the_memory_check_knows_jaxs_default_allocator():
    env = dict.fromkeys(MEMORY_VARIABLES)
    # An emulated card takes its memory from the host. Without EMU_RUN, the program has a card of
    # its own, which tests in other processes cannot fill.
    env |= {"EMU_MEMORY_MIB": "128", "EMU_RUN": None}
    gpus.run("-m", "tests.programs.full_gpu", env=env)


def test_checkpoints_and_exports_move_between_gpus_and_cpus(tmp_path):
    whole = moving_run.fit(tmp_path / "whole")
    whole.export(tmp_path / "from_gpu")
    moving_run.interrupt(tmp_path / "run", step=2)
    shutil.copytree(tmp_path / "run", tmp_path / "stays")
    expected = moving_run.outputs(whole.model)
    resumed = moving_run.fit(tmp_path / "stays")
    np.testing.assert_array_equal(moving_run.outputs(resumed.model), expected)

    gpus.run("-m", moving_run.__name__, "laptop", tmp_path, cards=0)
    np.testing.assert_allclose(np.load(tmp_path / "outputs.npy"), expected, atol=1e-5)
    steps = []
    back = moving_run.fit(tmp_path / "run", callbacks=[lambda x: steps.append(x.step)])
    assert min(steps) > 4
    for model in (back.model, moving_run.load(tmp_path / "from_cpu")):
        assert moving_run.outputs(model).devices() == {jax.devices()[0]}
        np.testing.assert_allclose(moving_run.outputs(model), expected, atol=1e-5)

    export = "import jax, jaxdec.cli; assert not jaxdec.cli.main(); print(jax.devices())"
    assert "[CpuDevice" in gpus.run("-c", export, "export", tmp_path / "run", tmp_path / "out")


def test_a_job_of_two_processes_equals_the_simulation(tmp_path):
    gpus.run_job("-m", moving_run.__name__, "job", tmp_path)
    job = jaxdec.load(tmp_path, moving_run.model())
    assert (job.summary["processes"], job.summary["device"]) == (2, jax.devices()[0].device_kind)
    expected = moving_run.fit(None, lift="simulate")
    for i in range(2):
        np.testing.assert_allclose(
            *(moving_run.outputs(x.node(i)) for x in (job, expected)), atol=1e-5
        )
