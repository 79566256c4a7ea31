"""What `fit` reports, exports and says about its arguments is true and readable."""

import io
import json
import os
import shutil
import sys

import numpy as np
import optax
import pytest
from rich.console import Console
from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.loop.reporting import plots
from jaxdec.loop.reporting.metrics import RunLog
from jaxdec.studies import workdirs
from jaxdec.studies.comparison import Comparison
from jaxdec.studies.outcome import Outcome
from tests.support import runs


def fit(model=np.zeros((), "f"), loss=lambda w, x: ((w - x) ** 2).mean(), **fields):  # noqa: B008
    defaults = dict(optimizer=optax.sgd(0.01), nodes=2, batch_size=8, steps=2, verbose=False)
    return jaxdec.fit(model, loss, train=np.ones(64, "f"), **defaults | fields)


def test_bytes_count_the_exchanges_so_far():
    sent = fit(local_steps=4, steps=11, eval_every=3).history["bytes_sent_per_node"]
    assert sent == pytest.approx({step: 4 * (step // 4) for step in (3, 6, 9, 11)})


def test_callbacks_wait_for_new_values_of_a_training_metric():
    callbacks = [jaxdec.EarlyStopping("train/loss", patience=1), jaxdec.KeepBest("train/loss")]
    fields = dict(steps=18, eval_every=2, log_every=6, callbacks=callbacks)
    assert fit(**fields).summary["steps"] == 18
    rising = fit(**fields, optimizer=optax.sgd(-0.01))
    assert (rising.summary["steps"], rising.best.summary["steps"]) == (12, 6)


def test_an_export_follows_the_umask(tmp_path):
    before = os.umask(0o027)
    try:
        fit({"w": np.zeros((), "f")}, lambda m, x: m["w"] * x.sum()).export(
            tmp_path / "m.safetensors"
        )
    finally:
        os.umask(before)
    assert (tmp_path / "m.safetensors").stat().st_mode & 0o777 == 0o640


def test_the_progress_line_fits_80_columns():
    console = Console(file=io.StringIO(), width=80, force_terminal=True, color_system=None)
    with RunLog(None, 1200, console, start=1200) as log:
        log.record(1200, {"train/loss": 0.12345, "examples_per_second": 123456.0})
        log.evaluation(1200, {"eval/accuracy": 0.98765, "consensus_distance": 0.0012345})
    line = console.file.getvalue().rpartition("training")[2]
    assert "1200/1200 loss 0.1235  test acc 0.9877 0:00:00 ETA" in line


def test_many_fragments_warn_of_their_compilations():
    fields = dict(nodes=4, local_steps=2, fragments=2, max_executables=2, steps=2)
    with pytest.warns(UserWarning, match="needs 4 compilations of the step"):
        fit([np.zeros((), "f")] * 2, lambda w, x: sum(w) * x.sum(), **fields)


def test_a_registered_outer_optimizer_gets_its_options():
    def heavy_ball(gossip, learning_rate, beta=0.5):
        return jaxdec.algorithms.decentralize(optax.sgd(learning_rate, beta), gossip, "atc")

    jaxdec.algorithms.register("heavy_ball", heavy_ball)
    outer = {"name": "heavy_ball", "learning_rate": 1.0, "beta": 0.2}
    fields = dict(optimizer=optax.sgd(0.25), local_steps=4, steps=8, outer=outer)
    # Both outer gradients are 1, so the outer steps are 1 and 1 + beta.
    assert fit(loss=lambda w, x: (w * x).mean(), **fields).model == pytest.approx(-2.2)


def test_from_matrices_takes_an_array():
    topology = {"name": "from_matrices", "matrices": np.full((4, 4), 0.25), "lazy": True}
    summary = fit(topology=topology, nodes=None).summary
    assert (summary["nodes"], summary["bytes_sent_per_node"]) == (4, 2 * 3 * 4)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (dict(topology={"name": "ring", "lasy": 1}), "topology.lasy=1 is not an .* mean lazy"),
        (dict(steps="10"), "steps='10' must have the type int"),
        (dict(mesh={"data": 0.5}), "mesh.data=0.5 must have the type int"),
        (dict(mesh=4), "mesh=4 must be a dict"),
    ],
)
def test_an_invalid_argument_gets_one_short_line(fields, message):
    with pytest.raises(ConfigError, match=f"^{message}.{{0,200}}$"):
        fit(**fields)


@pytest.mark.parametrize(("nodes", "bands"), [(32, 0), (101, 2)])
def test_many_nodes_are_drawn_as_quantile_bands(nodes, bands):
    values = [*range(nodes), *[None] * bands]  # Absent nodes have no value.
    history = [{"step": t, "train/loss": 1.0, "train/loss_nodes": values} for t in (1, 2)]
    (axes,) = plots.plot_metric(history).axes
    assert sum(len(line.get_xdata()) > 0 for line in axes.lines) == (1 if bands else nodes + 1)
    edges = [set(band.get_paths()[0].vertices[:, 1]) for band in axes.collections]
    assert edges == [{10, 90}, {25, 75}][:bands]


NOT_TEX = "_a_$SITE_$SEED"


def drawn_texts(figure):
    figure.savefig(io.BytesIO())
    return {x.get_text() for x in figure.findobj(lambda x: hasattr(x, "get_text"))}


def test_names_in_plots_stay_text():
    ring = jaxdec.topology.ring(4)
    named = jaxdec.topology.Topology(NOT_TEX, ring.n, ring.rounds)
    assert NOT_TEX in drawn_texts(jaxdec.plot_topology(named))
    assert NOT_TEX in drawn_texts(plots.plot_metric([{"step": 1, f"eval/{NOT_TEX}": 1}], NOT_TEX))
    config = jaxdec.default_config()
    run = Outcome(config, {"train/loss": {1: 1.0}}, {"steps": config.steps})
    names = {NOT_TEX, "_children"}
    assert names <= drawn_texts(Comparison({name: [run] for name in names}).plot())


@pytest.mark.slow
def test_a_failed_plot_costs_only_that_plot(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(plots, "plot_metric", lambda *_: 1 / 0)
    (tmp_path / "plots/consensus_distance.png").mkdir(parents=True)
    with runs.drawing():
        plots.save_run(tmp_path / "plots", jaxdec.topology.ring(4), [{"step": 1, "train/loss": 1}])
    assert (tmp_path / "plots/topology.png").stat().st_size > 1000
    first, second = capsys.readouterr().err.splitlines()
    assert first.endswith("loss.png failed (ZeroDivisionError: division by zero)")
    assert "consensus_distance.png failed (IsADirectoryError" in second


def test_a_run_finishes_without_matplotlib(tmp_path, monkeypatch, capsys):
    monkeypatch.delattr("jaxdec.loop.reporting.plots")
    monkeypatch.setitem(sys.modules, "jaxdec.loop.reporting.plots", None)
    fit(workdir=tmp_path)
    assert json.loads((tmp_path / "summary.json").read_text())["steps"] == 2
    assert "warning: plotting failed (ModuleNotFoundError" in capsys.readouterr().err


@pytest.mark.parametrize("test", [None, np.ones(8, "f")], ids=["train", "test"])
def test_the_scores_of_a_finished_run_do_not_depend_on_its_log(test, tmp_path):
    fit(test=test, steps=4, log_every=2, eval_every=2, workdir=tmp_path)

    def shown():
        study = Comparison(workdirs.read([tmp_path]))
        ((run,),) = study.outcomes.values()
        return str(study), run.bytes_per_step, run.final("train/loss")

    whole = shown()
    assert whole[2] == pytest.approx((0.98**4 + 0.98**6) / 2)
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines(keepends=True)
    for kept in range(len(lines)):
        (tmp_path / "metrics.jsonl").write_text("".join(lines[:kept]) + lines[kept][:20])
        assert shown() == whole


def test_tensorboard_shows_each_step_once_after_a_restart(tmp_path):
    fields = dict(steps=6, log_every=1, checkpoint_every=4, workdir=tmp_path)
    fit(**fields)
    shutil.rmtree(tmp_path / "checkpoints/6")
    (tmp_path / "summary.json").unlink()
    fit(**fields)
    shown = EventAccumulator(str(tmp_path)).Reload().Tensors("train/loss")
    assert [event.step for event in shown] == [1, 2, 3, 4, 5, 6]
