"""The figures over a tuned field, of several metrics and over epochs, and the printed table."""

import dataclasses

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.studies import tables, workdirs
from tests.support.outcomes import run


def drawn(axes):
    return [line.get_xydata().tolist() for line in axes.lines if len(line.get_xdata())]


def legend(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


def test_a_tuned_field_is_drawn_at_the_best_values_of_the_others():
    losses = {(1, 0): 9, (2, 0): 8, (4, 0): 7, (1, 5): 3, (2, 5): 2, (4, 5): 4e9}
    tried = [run(9, x, rate=rate, beta=beta, tunes=True) for (rate, beta), x in losses.items()]
    tried = [dataclasses.replace(x, tune=["beta"]) for x in tried]
    study = jaxdec.Comparison({"a": [*tried, run(9, 50, rate=2, beta=5)]})
    [axes] = study.plot(x="learning_rate").axes
    np.testing.assert_array_equal(drawn(axes), [[[1, 3], [2, 2], [4, np.nan]]])
    ring, arrow = (each.get_offsets().tolist() for each in axes.collections[-2:])
    assert (ring, arrow) == ([[2, 2]], [[4, 1]])
    assert (axes.get_ylabel(), axes.get_ylim()) == ("validation loss", (1.9, 3.1))
    assert drawn(study.plot(x="beta").axes[0]) == [[[0, 8], [5, 2]]]


def test_several_metrics_share_a_panel_if_they_measure_the_same():
    def ending(step, value):
        scores = {"steps": step, "eval/loss_node_mean": value, "eval/accuracy": value / 10}
        return run(2, 1, seed=step, summary=scores)

    study = jaxdec.Comparison({"a": [ending(20, 3), ending(30, 5)]})
    figure = study.plot(y="eval/loss,eval/test/accuracy,eval/loss_node_mean")
    assert [x.get_ylabel() for x in figure.axes] == ["loss", "test accuracy"]
    assert list(map(drawn, figure.axes)) == [[[[10, 2], [20, 1]], [[25, 4]]], [[[25, 0.4]]]]
    assert legend(figure) == ["a", "test loss", "test loss of nodes"]
    header = study.cells(y=["eval/accuracy", "eval/loss"]).header
    assert header[2:4] == ["test accuracy (%)", "test loss"]
    with pytest.raises(ConfigError, match="has not recorded the size of its training data"):
        study.plot(x="epochs")


class Loader:
    def __len__(self):
        return 5

    def __iter__(self):
        return iter([np.ones(8, "f")] * 5)


def test_the_axis_of_epochs_counts_each_variants_rows(tmp_path):
    x = np.ones(40, "f")
    variants = {
        "split": dict(data={"validation_split": 0.2}),
        "own": dict(train=jaxdec.each_node(lambda i: x[: 8 * (i + 1)])),
        "loader": dict(train=Loader()),
    }
    given = dict(train=x, test=x, nodes=2, batch_size=8, steps=4, eval_every=2, lift="simulate")
    given |= dict(optimizer=optax.sgd(0.1), seeds=1, workdir=tmp_path, verbose=False)
    jaxdec.compare(np.float32(0), lambda w, x: (w * x).mean(), variants=variants, **given)
    [axes] = jaxdec.Comparison(workdirs.read([tmp_path])).plot(x="epochs").axes
    ends = [curve[-1][0] for curve in drawn(axes)]
    assert ends == pytest.approx([32 / 32, 32 / 24, 32 / 40])


@pytest.mark.parametrize(
    ("label", "count"), [("ring", 3), ("ring", 8), ("ring", 30), ("a " * 90, 2)]
)
def test_a_printed_table_fits_a_terminal_and_loses_nothing(label, count):
    header = ["method", *(f"test accuracy of nodes {j}" for j in range(count))]
    cells = [f"{j}.25 ± 0.01" for j in range(count)]
    text = tables.Table(header, [[label, *cells]], ["A sentence."] * 20).as_text()
    assert max(map(len, text.splitlines())) <= 120
    assert all(f" {cell}" in text for cell in cells)
    assert text.count("sentence.") == 20
    assert text.count("method") == 1 or count == 30 or len(label) > 100


def test_the_cost_of_reaching_a_value_is_drawn_against_a_condition_and_leads_the_table():
    study = jaxdec.Comparison(
        {
            "a": [run(1, 1, slow=1), run(3, 1, slow=1, seed=1), run(3, 1, slow=10)],
            "b": [run(1, 1, slow=1), run(3, 3, slow=10)],
        }
    )
    figure = study.plot("slow", reach=2)
    np.testing.assert_equal(drawn(figure.axes[0]), [[[1, 15], [10, 20]], [[1, 10], [10, np.nan]]])
    assert legend(figure) == ["a", "b (not always reached)"]
    assert figure.axes[0].get_ylabel() == "steps to 2 test loss"
    title, _, second, *_ = study.cells("slow", reach=2).rows
    assert (title[0], second[2]) == ("steps to 2", "0 of 1 reached it")


def test_columns_and_panels_leave_out_a_field_that_only_other_conditions_set():
    conditions = {"split": "iid"}, {"split": "dirichlet", "alpha": 0.1}
    study = jaxdec.Comparison({name: [run(2, 1, **x) for x in conditions] for name in "ab"})
    assert study.cells().header == ["split, alpha", "iid", "dirichlet, 0.1"]
    assert [x.get_title() for x in study.plot().axes] == ["split=iid", "split=dirichlet, alpha=0.1"]
