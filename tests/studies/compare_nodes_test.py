"""With a shared test set, a comparison shows the mean score of the nodes' own models."""

import numpy as np
import optax
import pytest

import jaxdec

TARGETS = np.arange(4, dtype=np.float32)
VARIANTS = {
    "ring": dict(topology="ring"),
    "all-reduce": dict(algorithm="allreduce"),
    "mean only": dict(topology="ring", eval_nodes=False),
}


def _loss(x, batch):
    return ((x - batch) ** 2).mean() / 2, {"error": abs(x - batch).mean()}


@pytest.mark.slow
def test_the_mean_of_the_nodes_scores_is_printed_and_plotted():
    train = jaxdec.each_node(lambda i: TARGETS[i : i + 1])
    shared = dict(train=train, test=TARGETS, nodes=4, batch_size=4, steps=6, eval_every=3, seeds=1)
    study = jaxdec.compare(
        np.zeros((), "f"), _loss, optimizer=optax.sgd(0.5), variants=VARIANTS, **shared
    )
    nodes = [float(study.results["ring"][0].node(i)) for i in range(4)]
    expected = np.mean(np.subtract.outer(nodes, TARGETS) ** 2) / 2
    ring, allreduce, mean_only = study.table
    assert ring["eval/loss_node_mean"] == pytest.approx(expected)
    assert expected > ring["eval/loss"] + 0.01
    assert allreduce["eval/loss_node_mean"] == allreduce["eval/loss"]
    assert np.isnan(mean_only["eval/loss_node_mean"])

    header, _, row, *_ = str(study).splitlines()
    assert "test loss of nodes  test error  test error of nodes" in header
    assert row.split()[2] == f"{expected:.4g}"
    line = study.plot(y="eval/loss_node_mean").axes[0].lines[0]
    assert line.get_xydata()[-1] == pytest.approx([6, expected])
    with pytest.raises(jaxdec.errors.ConfigError, match="eval/loss_node_mean"):
        study.plot(y="eval/loss_nodes")


@pytest.mark.slow
def test_a_kept_model_that_is_evaluated_again_has_no_scores_of_nodes(tmp_path):
    def fit(**fields):
        shared = dict(train=TARGETS + 1, test=-TARGETS, nodes=2, batch_size=4, eval_every=2)
        shared |= dict(optimizer=optax.sgd(0.1), callbacks=[jaxdec.KeepBest()], verbose=False)
        return jaxdec.fit(np.zeros((), "f"), _loss, **shared | fields)

    fit(steps=4, workdir=tmp_path / "a", test=-2 * TARGETS)
    result = fit(steps=6, restore=tmp_path / "a")
    assert min(result.history["eval/loss"]) == 2
    assert 2 not in result.history["eval/loss_node_mean"]
    assert "test, each node" in result.plot().axes[0].get_legend_handles_labels()[1]
