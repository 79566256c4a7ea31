"""Runs are resized, go back to milestones, skip batches, and survive failed steps."""

import json

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jaxdec
from configs import adpsgd_imagenet, gpt2_small, imagenet_decentlam, llama, transformer_wmt14
from jaxdec import data
from jaxdec.config import elastic, validate
from jaxdec.data.parallel_text.buckets import BucketedNodeBatches
from jaxdec.data.parallel_text.sentence_pairs import SentencePairs, Texts
from jaxdec.errors import ConfigError, TrainingDivergedError
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.tools.export import export
from jaxdec.workdir import stored
from tests.support import runs
from tests.support.crashing_run import BATCH, MODEL, ROWS, count_uses, uses_in


@pytest.mark.slow
def test_two_epochs_use_each_row_twice_across_resizes(tmp_path, capsys):
    fields = dict(workdir=tmp_path / "a", elastic=True, steps=24, topology="hypercube")
    count_uses(4, **fields)
    count_uses(6, nodes=3, verbose=True, **fields)
    assert "base_k(3, k=1) replaces the config's graph" in capsys.readouterr().out
    count_uses(14, nodes=3, **fields)
    larger = dict(nodes=5, batch_size=15, algorithm={"learning_rate": 15.0}, steps=22)
    assert set(count_uses(restore=tmp_path / "a", train=list(np.arange(ROWS)), **larger)) == {2}


def test_a_resize_continues_the_order_of_the_runs_own_seed(tmp_path):
    fields = dict(workdir=tmp_path, elastic=True, seed=7)
    count_uses(4, **fields)
    assert set(count_uses(nodes=3, **fields)) == {1}


def test_after_a_resize_each_node_has_its_own_classes(tmp_path):
    """Without gossip, a node's model counts only the labels that this node has seen."""
    labels = np.arange(ROWS) % 4

    def counts(**fields):
        result = jaxdec.fit(
            np.zeros(4, "f"),
            lambda counts, batch: -counts[batch["labels"]].sum(),
            train={"labels": labels},
            data={"partition": "by_class"},
            optimizer=optax.sgd(1.0),
            **dict(topology="isolated", batch_size=BATCH, lift="simulate", verbose=False) | fields,
        )
        return np.array([result.node(i) for i in range(fields["nodes"])])

    before = counts(nodes=4, steps=2, workdir=tmp_path).mean(0)
    seen = counts(nodes=2, steps=8, restore=tmp_path) - before > 0.5
    assert seen.sum(0).tolist() == [1, 1, 1, 1]
    assert seen.sum(1).tolist() == [2, 2]


def test_sentence_pairs_continue_after_a_resize():
    texts = Texts.of([[5 + i] * (2 + 2 * (i % 2)) for i in range(480)])
    pairs = SentencePairs(texts, texts, shape=(4, 4))
    four, three = (data.split("iid", np.zeros(480), n, seed=0) for n in (4, 3))
    old, new = (BucketedNodeBatches(pairs, x, 8, 0, 99, buckets=2) for x in (four, three))
    new.deal(four, 10, old.rows_before(10))
    batches = [(old if step < 10 else new)[step]["labels"] for step in range(30)]
    for length in (2, 4):
        found = np.concatenate([x[..., 0].T.ravel() for x in batches if x.shape[-1] == length])
        whole = (old[step]["labels"] for step in range(99))
        expected = np.concatenate([x[..., 0].T.ravel() for x in whole if x.shape[-1] == length])
        np.testing.assert_array_equal(found, expected[: len(found)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "nodes", "graph"),
    [
        (gpt2_small, 16, "alternating_exponential_ring(16, local=4)"),
        (gpt2_small, 12, "hierarchical(base_k(3, k=1), local=4)"),
        (gpt2_small, 4, "hierarchical(complete(1), local=4)"),
        (gpt2_small, 6, "base_k(6, k=1)"),
        (transformer_wmt14, 20, "hierarchical(base_k(5, k=1), local=4)"),
        (imagenet_decentlam, 7, "symmetric_exponential(7)"),
        (adpsgd_imagenet, 7, "base_k(7, k=1)"),
    ],
)
def test_an_elastic_recipe_has_a_graph_for_any_size(recipe, nodes, graph):
    config = recipe.get_config()
    config.elastic = True
    settings, _ = validate.validate(elastic.with_nodes(config, nodes), abstract=True)
    assert settings.topology.name == graph


def test_a_substituted_graph_is_stable():
    config = jaxdec.default_config()
    config.update(elastic=True, algorithm={"name": "decentlam"}, topology={"name": "hypercube"})
    graph = validate.validate(elastic.with_nodes(config, 6), abstract=True)[0].topology
    assert graph.name == "symmetric_exponential(6)"
    with pytest.raises(ValueError, match="unstable"):
        jaxdec.analysis.check("decentlam", jaxdec.topology.base_k(6))


def test_a_changed_batch_size_warns(monkeypatch):
    config = llama.get_config("7b")
    config.elastic = True
    monkeypatch.setattr("jax.device_count", lambda: 128)
    with pytest.warns(UserWarning, match="batch_size=64 .* becomes 128, .* 2 times as much"):
        elastic.fit_to_job(config, JAX_PROCESSES)


@pytest.mark.slow
def test_the_operator_goes_back_to_a_milestone(tmp_path):
    run, again = tmp_path / "run", tmp_path / "again"
    count_uses(8, workdir=run, checkpoint_every=2, keep_every=3)
    changes = dict(checkpoint_every=1, eval_every=5, log_every=3, watchdog_seconds=9.0, lift="mesh")
    assert set(count_uses(workdir=run, **changes)) == {1}
    assert changes.items() <= json.loads((run / "config.json").read_text()).items()
    assert sorted(stored.steps(run)) == [3, 6, 11, 12]

    milestone = run / "checkpoints" / "3"
    loaded = jaxdec.load(milestone, MODEL)
    assert (loaded.summary, [*loaded.history["consensus_distance"]]) == ({"steps": 3}, [2])
    assert export(milestone, tmp_path / "3.safetensors") == 3
    for model in (loaded.model, load_file(tmp_path / "3.safetensors")):
        np.testing.assert_allclose(model["uses"], uses_in(range(3)), atol=1e-5)
    with pytest.raises(ConfigError, match="no checkpoint of step 4; use one of 3, 6, 11, 12"):
        jaxdec.load_arrays(run / "checkpoints" / "4")
    with pytest.raises(ConfigError, match=r"skip_batches=\(2, 5\) begins before step 3"):
        count_uses(restore=milestone, skip_batches=(2, 5))
    with pytest.raises(ConfigError, match=r"can start from restore=.*checkpoints/STEP"):
        count_uses(workdir=run, skip_batches=(4, 6))

    for step in (4, 6):  # The run stops at the gap, and then after it.
        count_uses(step, workdir=again, restore=milestone, skip_batches=(4, 6))
    uses = count_uses(restore=again, skip_batches=(7, 8), nodes=3, steps=9)
    np.testing.assert_array_equal(uses, 1 - uses_in([4, 5, 9]))


def test_batches_of_an_iterator_are_skipped():
    uses = count_uses(train=iter(np.arange(ROWS).reshape(-1, BATCH)), skip_batches=(3, 5), steps=10)
    assert np.flatnonzero(uses != 1).tolist() == list(range(3 * BATCH, 5 * BATCH))


@pytest.mark.parametrize("value", [(3,), (5, 3), (-1, 2), (1.5, 3), ((1, 2), 3), ((1, 2), (4, 4))])
def test_skipped_batches_must_be_a_range(value):
    with pytest.raises(ConfigError, match="must be two increasing steps"):
        count_uses(skip_batches=value)


def test_a_save_that_outlasts_the_notice_warns_once(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("JAXDEC_NOTICE_SECONDS", "0")
    count_uses(workdir=tmp_path, checkpoint_every=6)
    assert capsys.readouterr().err.count("but the job's notice is 0 s") == 1


def test_the_advice_for_a_short_iterator_allows_for_skips():
    with pytest.raises(ConfigError, match="ended after 12 batches, but steps=12; set steps=10,"):
        count_uses(train=iter(np.arange(ROWS).reshape(-1, BATCH)), skip_batches=(3, 5))


def fit_with_nans(bad_steps, optimizer, **fields):
    """Trains a model with batch statistics. At `bad_steps`, node 1 gets a NaN."""
    batches = np.random.default_rng(0).normal(size=(30, 2, 4, 3)).astype("f")
    batches[np.array(bad_steps, int) - 1, 1, 0] = np.nan
    return jaxdec.fit(
        runs.SmallNorm((3,), 1, rngs=nnx.Rngs(0)),
        lambda model, x: jnp.mean(model(x) ** 2),
        train=jaxdec.each_node(lambda node: iter(batches[:, node])),
        test=batches[:, 0, 0],
        optimizer=optimizer,
        **dict(nodes=2, batch_size=8, steps=30, lift="simulate", verbose=False) | fields,
    )


@pytest.mark.slow
def test_skipped_steps_do_not_end_a_run(capsys):
    result = fit_with_nans(range(6, 31, 2), optax.apply_if_finite(optax.sgd(0.05), 5), eval_every=7)
    assert result.history["skipped_steps"] == {10: 3, 20: 5, 30: 5}
    assert result.history["train/loss"][30] < result.history["train/loss"][10]
    assert result.summary["eval/loss"] < 0.1
    assert capsys.readouterr().err.count("of node 1 is not finite") == 13


@pytest.mark.slow
@pytest.mark.parametrize("clock", [None, {}], ids=["threads", "virtual clock"])
def test_asynchronous_workers_skip_steps_too(clock):
    rows = np.ones((32, 2), "f")
    rows[::8] = np.nan
    result = jaxdec.fit(
        np.ones(2, "f"),
        lambda w, x: jnp.mean((x @ w) ** 2),
        train=rows,
        optimizer=optax.apply_if_finite(optax.sgd(0.1), 9),
        clock=clock,
        **dict(engine="async", topology="chain", nodes=2, batch_size=2, steps=40, log_every=40),
    )
    assert result.history["skipped_steps"][40] > 0
    assert result.history["train/loss"][40] < 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "message", "saved"),
    [
        (optax.sgd(0.05), "loss of node 1 is not finite at step 8", 5),
        (optax.apply_if_finite(optax.sgd(0.05), 2), "a parameter .* not finite at step 10", 5),
        (optax.apply_if_finite(optax.sgd(0.05), 99), "at step 17, for the 10th time", 15),
    ],
    ids=["not skipped", "parameters", "repeated"],
)
def test_other_failures_end_it_before_they_are_saved(optimizer, message, saved, tmp_path):
    with pytest.raises(TrainingDivergedError, match=message):
        fit_with_nans(range(8, 31), optimizer, workdir=tmp_path, checkpoint_every=5)
    assert max(stored.steps(tmp_path)) == saved


@pytest.mark.slow
def test_all_reduce_saves_one_state(tmp_path):
    def size(nodes, **fields):
        rows = np.random.default_rng(0).normal(size=(256, 256)).astype("f")
        workdir = tmp_path / str(nodes)
        fields |= dict(optimizer="allreduce", nodes=nodes, steps=1, workdir=workdir, verbose=False)
        jaxdec.fit({"w": rows}, lambda m, x: jnp.mean((x @ m["w"]) ** 2), train=rows, **fields)
        return sum(x.stat().st_size for x in workdir.glob("checkpoints/**/*") if x.is_file())

    one, *many = size(1), size(64), size(4, mesh={"model": 2})
    print("relative sizes:", np.divide(many, one))
    assert max(many) < 1.2 * one
    models = [jaxdec.load_arrays(tmp_path / x).params["w"] for x in ("1", "4")]
    np.testing.assert_allclose(*models, atol=1e-3)


@pytest.mark.slow
def test_all_reduce_keeps_each_nodes_statistics(tmp_path):
    kept, saved = (fit_with_nans([], "allreduce", workdir=x) for x in (None, tmp_path))
    means = [[result.node(i).norm.mean[...] for i in range(2)] for result in (kept, saved)]
    np.testing.assert_array_equal(*means)
    assert not np.array_equal(*means[1])
