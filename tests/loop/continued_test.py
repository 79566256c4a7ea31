"""Restores, best models and exports, in cases that the random runs of run_life_test.py lack."""

import json
import os
import shutil

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.tools.export import export
from jaxdec.workdir import best


def _loss(model, batch):
    return sum(((x - batch.mean()) ** 2).sum() for x in jax.tree.leaves(model)) / 2


def _fit(model=None, loss=_loss, **fields):
    usual = dict(train=np.ones(8, "f"), optimizer=optax.sgd(0.1), nodes=2, batch_size=4, steps=2)
    model = {"w": jnp.zeros(())} if model is None else model
    return jaxdec.fit(model, loss, **usual | dict(verbose=False) | fields)


def _fail(progress):
    raise ZeroDivisionError


@pytest.mark.slow
def test_a_resume_without_the_check_uses_a_new_injected_rate(tmp_path):
    sgd, fields = optax.inject_hyperparams(optax.sgd), dict(workdir=tmp_path, eval_every=1)
    with pytest.raises(ZeroDivisionError):
        _fit(optimizer=sgd(0.1), callbacks=[_fail], **fields)
    result = _fit(optimizer=sgd(0.5), check_workdir=False, **fields)
    assert result.model["w"] == pytest.approx(1 - 0.9 * 0.5)


def test_the_state_of_another_optimizer_is_refused_by_name(tmp_path):
    _fit(workdir=tmp_path / "a")
    with pytest.raises(ConfigError, match=r"0\.mu\.w is missing in the checkpoint"):
        _fit(optimizer=optax.adam(0.1), restore=tmp_path / "a", workdir=tmp_path / "b", steps=4)
    assert not (tmp_path / "b").exists()


@pytest.mark.slow
def test_an_outer_all_reduce_joins_nodes_that_gossip_left_apart(tmp_path, capsys):
    train = jaxdec.each_node(lambda node: np.full(4, node, "f"))
    fields = dict(train=train, nodes=4, topology="ring", local_steps=2)
    first = _fit(workdir=tmp_path, **fields)
    assert len({float(first.node(i)["w"]) for i in range(4)}) > 1
    outer = {"name": "allreduce", "learning_rate": 0.1}
    result = _fit(restore=tmp_path, outer=outer, steps=4, verbose=True, **fields)
    np.testing.assert_allclose([result.node(i)["w"] for i in range(4)], result.model["w"], 1e-5)
    assert "the outer optimizer allreduce starts anew" in capsys.readouterr().out


@pytest.mark.slow
def test_a_registered_algorithm_declares_the_state_to_reset(tmp_path, capsys):
    def heavy_ball(gossip, learning_rate):
        return jaxdec.algorithms.decentralize(optax.sgd(learning_rate, 0.5), gossip)

    jaxdec.algorithms.register("heavy_ball", heavy_ball, graph_state=("trace",))
    fields = dict(optimizer="heavy_ball", algorithm={"learning_rate": 0.1}, schedule="constant")
    _fit(workdir=tmp_path, steps=1, **fields)
    result = _fit(restore=tmp_path, topology="complete", verbose=True, **fields)
    assert result.model["w"] == pytest.approx(1 - 0.9**2)  # Without the first step's momentum.
    assert "trace reset" in capsys.readouterr().out


@pytest.mark.slow
def test_an_inherited_best_model_is_judged_on_the_new_test_data(tmp_path):
    fields = dict(eval_every=1, callbacks=[jaxdec.KeepBest()])
    first = _fit(workdir=tmp_path, test=np.zeros(4, "f"), **fields)
    assert first.best.summary["steps"] == 1
    assert [path.name for path in tmp_path.glob("best*")] == ["best.msgpack"]
    result = _fit(restore=tmp_path, test=np.full(4, -1, "f"), steps=3, **fields)
    assert result.best.summary["steps"] == 1
    assert result.best.summary["eval/loss"] == pytest.approx(1.1**2 / 2)
    assert len(result.plot().axes) == 2
    with pytest.warns(UserWarning, match="result.best starts anew at step 2"):
        result = _fit(restore=tmp_path, steps=3, callbacks=[jaxdec.KeepBest("train/loss")])
    assert result.best.summary["steps"] == 3


def _interrupt(step, callbacks=(), **fields):
    with pytest.raises(ZeroDivisionError):
        _fit(callbacks=[*callbacks, lambda x: x.step == step and _fail(x)], **fields)


@pytest.mark.slow
def test_a_resume_with_harder_test_examples_and_milestones(tmp_path):
    def loss(model, x):
        return ((model["w"] - x) ** 2).mean()

    fields = dict(loss=loss, test=np.float32([1, 4, 1, -2]), workdir=tmp_path, steps=6)
    fields |= dict(eval_every=1, callbacks=[jaxdec.KeepBest(), jaxdec.EarlyStopping(patience=1)])
    _interrupt(2, eval_examples=2, **fields)
    _interrupt(3, keep_every=2, **fields)
    result = _fit(**fields)
    assert (result.summary["steps"], result.best.summary["steps"]) == (6, 6)
    assert list(result.history["eval/loss"]) == [1, 2, 3, 4, 5, 6]
    assert sorted(os.listdir(tmp_path / "checkpoints")) == ["2", "3", "6"]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["test", "nodes"])
def test_a_resume_with_easier_test_data_judges_the_best_model_again(change, tmp_path):
    fields = dict(workdir=tmp_path, eval_every=1, callbacks=[jaxdec.KeepBest()], elastic=True)
    if change == "test":
        before = dict(test=np.full(4, -9, "f"))
        after = dict(test=np.zeros(4, "f"), check_workdir=False)
    else:
        before = dict(test=jaxdec.each_node(lambda node: np.full(4, -9 * node, "f")))
        after = before | dict(nodes=1, batch_size=2)
    _interrupt(2, lift="simulate", **before, **fields)
    result = _fit(lift="simulate", **after, **fields)
    assert (result.summary["steps"], result.best.summary["steps"]) == (2, 1)
    losses = result.best.summary["eval/loss"], result.summary["eval/loss"]
    assert losses == pytest.approx((0.1**2 / 2, 0.19**2 / 2))


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "last"), [(1.0, 4), (2.0, 6)], ids=["same", "loss"])
def test_an_unchecked_resize_keeps_its_patience_unless_the_loss_changes(factor, last, tmp_path):
    """The test loss rises with every step."""
    fields = dict(train=np.float32(range(9, 17)), test=np.zeros(4, "f"), workdir=tmp_path)
    fields |= dict(eval_every=1, callbacks=[jaxdec.EarlyStopping(patience=3)], lift="simulate")
    fields |= dict(steps=8, elastic=True, check_workdir=False)
    _interrupt(2, loss=lambda *x: 1.0 * _loss(*x), **fields)
    result = _fit(loss=lambda *x: factor * _loss(*x), nodes=4, **fields)
    assert result.summary["steps"] == last


@pytest.mark.slow
def test_epochs_warn_if_the_restored_steps_had_another_batch_size(tmp_path):
    def passes(name, source=None, **fields):
        """Each weight counts how often its row was trained on."""
        usual = dict(train=np.arange(16, dtype="i4"), optimizer=optax.sgd(2.0), lift="simulate")
        usual |= dict(workdir=tmp_path / name, restore=source and tmp_path / source, steps=None)
        return _fit(np.zeros(16, "f"), lambda w, x: -w[x].sum(), **usual | fields).model.mean()

    assert passes("a", epochs=2, skip_batches=(1, 2)) == 2
    assert passes("b", "a", epochs=5) == 5
    with pytest.warns(UserWarning, match="epochs=5 ends after 3 passes.* steps=14 "):
        assert passes("c", "a", epochs=5, batch_size=8) == 3
    assert passes("d", "a", steps=14, batch_size=8) == 5
    with pytest.warns(UserWarning, match="epochs=8 ends after"):
        assert passes("e", "d", epochs=8, batch_size=8) == 6
    shutil.rmtree(tmp_path / "a")
    assert passes("c", "a", epochs=5, batch_size=8) == 3


@pytest.mark.slow
def test_a_resume_with_less_recalibration_is_not_stopped(tmp_path):
    def loss(model, x):
        return (model(x) ** 2).mean()

    rows = np.float32([[2], [4]] * 4)
    fields = dict(model=nnx.BatchNorm(1, rngs=nnx.Rngs(0)), loss=loss, train=rows, test=rows)
    fields |= dict(workdir=tmp_path, optimizer=optax.sgd(0.01), steps=4, eval_every=1)
    fields |= dict(lift="simulate", callbacks=[jaxdec.KeepBest(), jaxdec.EarlyStopping(patience=1)])
    _interrupt(2, recalibrate_batches=2, **fields)
    result = _fit(recalibrate_batches=0, **fields)
    assert (result.summary["steps"], result.best.summary["steps"]) == (4, 1)
    assert np.isclose(result.best.summary["eval/loss"], loss(result.best.model, rows))


def test_only_the_best_models_that_a_resume_can_need_are_kept(tmp_path):
    for step in range(1, 10):
        best.write(tmp_path, best.Best(step, {"w": np.float32([step])}), checkpoints=[4])
    assert sorted(os.listdir(tmp_path)) == [f"best.{step}.msgpack" for step in (3, 4, 8, 9)]
    best.finish(tmp_path)
    assert best.rewind(tmp_path, 9) == best.read(tmp_path).arrays["w"] == 9
    assert best.rewind(tmp_path, 8) is best.read(tmp_path) is None


@pytest.mark.slow
def test_a_tree_of_labels_selects_the_outer_optimizer_with_fragments():
    model = {"a": {"kernel": jnp.zeros(3)}, "b": [jnp.zeros(2), jnp.zeros(1)]}
    labels = {"a": {"kernel": "half"}, "b": ["whole", "half"]}
    outer = optax.partition({"half": optax.sgd(0.5), "whole": optax.sgd(1.0)}, labels)
    result = _fit(model, outer=outer, local_steps=2, fragments=2)
    # The largest array is exchanged after one step, and then takes another.
    expected = [0.05 + 0.1 * 0.95, 0.19, 0.095]
    np.testing.assert_allclose([x[0] for x in jax.tree.leaves(result.model)], expected, 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (dict(local_steps=3), "step 2, before the nodes have exchanged their models"),
        (dict(local_steps=2, delay=1, fragments=2), "some parameters, which takes 3 steps"),
        (dict(local_steps=2, eval_every=1, callbacks=[lambda _: True]), "ends at step 1"),
    ],
)
def test_a_run_that_ends_before_its_first_exchange_warns(fields, message):
    with pytest.warns(UserWarning, match=message):
        _fit([jnp.zeros(1), jnp.zeros(2)], **fields)


class _Linen(nn.Module):
    @nn.compact
    def __call__(self, x):
        boxed = nn.with_partitioning(nn.initializers.ones, (None,))
        return x * self.param("value", nn.initializers.ones, 1) * self.param("scale", boxed, 1)


def _mixed():
    plain = {"head": {"value": jnp.ones(1)}, "w": jnp.ones(2), "w.value": jnp.ones(3)}
    return plain | {"layer": nnx.Dict(value=nnx.Param(jnp.ones(4)))}


@pytest.mark.slow
@pytest.mark.weekly("array")
@pytest.mark.parametrize(
    ("model", "loss", "sizes"),
    [
        (_mixed, _loss, {"head.value": 1, "w": 2, "w.value": 3, "layer.value": 4}),
        (_Linen, lambda model, x: model(x).mean(), {"params.value": 1, "params.scale": 1}),
        (lambda: jnp.ones(2), _loss, {"value": 2}),
    ],
    ids=["container", "linen", "array"],
)
def test_every_export_has_the_users_names(model, loss, sizes, tmp_path):
    run = tmp_path / "run"
    result = _fit(model(), loss, workdir=run)
    result.export(tmp_path / "a.safetensors")
    export(run, tmp_path / "b.safetensors")
    jaxdec.load(run, model()).export(tmp_path / "c.safetensors")
    for path in tmp_path.glob("*.safetensors"):
        assert {name: x.size for name, x in load_file(path).items()} == sizes, path
    result.export(tmp_path / "a")
    export(run, tmp_path / "b")
    first, second = (ocp.StandardCheckpointer().restore(tmp_path / name) for name in "ab")
    np.testing.assert_equal(
        *(dict(jax.tree.leaves_with_path(jax.device_get(x))) for x in (first, second))
    )


@pytest.mark.slow
def test_an_earlier_checkpoint_exports_a_value_that_has_siblings(tmp_path):
    _fit({"attn": {"key": jnp.ones(1), "value": jnp.ones(1)}}, workdir=tmp_path)
    log = tmp_path / "checkpoints" / "2" / "log" / "metadata"
    log.write_text(json.dumps({"window": []}))
    for path in (tmp_path / "checksums").iterdir():
        path.unlink()
    export(tmp_path, tmp_path / "model.safetensors")
    assert sorted(load_file(tmp_path / "model.safetensors")) == ["attn.key", "attn.value"]


@pytest.mark.slow
def test_empty_arrays_may_be_frozen_and_are_named_in_an_orbax_export(tmp_path):
    model = {"w": jnp.zeros(()), "frozen": jnp.zeros((0, 3))}
    _fit(model, trainable=lambda path, _: path == ("w",), workdir=tmp_path)
    result = jaxdec.load(tmp_path, model)
    assert result.model["frozen"].shape == (0, 3)
    with pytest.warns(UserWarning, match="has None for frozen"):
        result.export(tmp_path / "model")
    restored = ocp.StandardCheckpointer().restore(tmp_path / "model")
    assert restored == {"w": pytest.approx(0.19), "frozen": None}


@pytest.mark.slow
def test_a_workdir_from_before_assignments_took_effect_resumes(tmp_path, capsys):
    def fit(assigns, **fields):
        def loss(model, batch):
            if assigns:
                model.teacher[...] = jax.lax.stop_gradient(model.student[...])
            return _loss(model.student, batch)

        model = nnx.Dict(student=nnx.Param(jnp.zeros(())), teacher=nnx.Param(jnp.zeros(())))
        return _fit(model, loss, workdir=tmp_path, eval_every=1, **fields)

    with pytest.raises(ZeroDivisionError):
        fit(assigns=False, callbacks=[_fail])
    with pytest.raises(ConfigError, match="holds another experiment"):
        fit(assigns=True)
    saved = json.loads((tmp_path / "fingerprint.json").read_text())
    former = {name: saved[name] for name in ("nodes", "data", "parameters")}  # As in version 0.2.
    (tmp_path / "fingerprint.json").write_text(json.dumps(former))
    model = fit(assigns=True).model
    assert "cannot compare the code" in capsys.readouterr().err
    np.testing.assert_allclose([model.student[...], model.teacher[...]], [0.19, 0.1], 1e-6)


@pytest.mark.slow
def test_the_momentum_survives_switches_between_decentlam_and_an_all_reduce(tmp_path):
    """All nodes have the same data, so each run is momentum SGD. The rate at most doubles."""
    x, momentum, restore = 0.0, 0.0, None
    for i, (name, rate) in enumerate(
        [("decentlam", 0.1), ("allreduce", 0.02), ("decentlam", 0.03)]
    ):
        algorithm = {"name": name, "learning_rate": rate, "momentum": 0.5, "weight_decay": 0.0}
        algorithm |= {"optimizer": "momentum"} if name == "allreduce" else {}
        fields = dict(optimizer=None, algorithm=algorithm, schedule="constant", steps=2 * i + 2)
        result = _fit(**fields, restore=restore, workdir=(restore := tmp_path / str(i)))
        for _ in range(2):
            momentum = 0.5 * momentum + x - 1
            x -= rate * momentum
        assert result.model["w"] == pytest.approx(x, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "steps"), [(0, 4), (1, 5)])
def test_a_longer_delay_repeats_no_outer_step(before, steps, tmp_path):
    """No exchange is pending, so at a rate of 0 nothing moves. The second run also resumes."""
    fields = dict(local_steps=4, outer="diloco", topology="complete")
    saved = _fit(workdir=tmp_path / "a", steps=steps, delay=before, **fields).model["w"]
    fields |= dict(optimizer=optax.sgd(0.0), restore=tmp_path / "a", workdir=tmp_path / "b")
    fields |= dict(delay=3, steps=8, eval_every=1, check_workdir=False)
    with pytest.raises(ZeroDivisionError):
        _fit(callbacks=[_fail], **fields)
    assert saved
    assert _fit(**fields).model["w"] == pytest.approx(saved)
