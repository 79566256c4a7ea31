"""`fit` and configs take the user's graph, and its nodes keep their labels."""

import json
import pickle

import networkx as nx
import numpy as np
import optax
import pandas as pd
import pytest

import jaxdec
from jaxdec.config import factories
from jaxdec.data.shards import split_by
from jaxdec.errors import ConfigError
from jaxdec.topology import changing
from jaxdec.trainer import trainer

SITES = ["site_2", "site_10", "site_1", "site_3"]
VALUES = np.float32([1, 4, 16, 64])
PATH = np.array([[2, 1, 0, 0], [1, 1, 1, 0], [0, 1, 1, 1], [0, 0, 1, 2]]) / 3
MODEL = np.zeros((), "f")


def loss(w, batch):
    return ((w - batch["x"]) ** 2).mean() / 2


def fit(topology, sites=SITES, **fields):
    """Each node jumps to the value of its data, and then averages once."""
    table = split_by({"site": sites, "x": VALUES}, "site")
    options = dict(optimizer=optax.sgd(1.0), algorithm={"order": "atc"}, batch_size=4, steps=1)
    options |= dict(train=table, test=table)
    return jaxdec.fit(MODEL, loss, topology=topology, **options | fields)


@pytest.fixture
def file(tmp_path):
    nx.write_edgelist(nx.path_graph(SITES), path := tmp_path / "sites.txt")
    return path


@pytest.mark.slow
@pytest.mark.parametrize("form", ["graph", "topology", "dict", "edges", "path", "function"])
def test_each_node_gets_the_rows_of_its_label(form, file, tmp_path):
    graph = nx.path_graph(SITES)
    forms = {"graph": graph, "topology": jaxdec.topology.from_file(file), "dict": {"graph": graph}}
    forms["edges"] = list(graph.edges)
    forms["function"] = lambda _: forms["topology"]
    given = forms.get(form, str(file))
    result = fit(given, workdir=tmp_path / "run")
    errors = (PATH @ VALUES - VALUES) ** 2 / 2
    np.testing.assert_allclose(result.history["eval/loss_nodes"][1], errors, rtol=1e-5)
    again = fit(given, workdir=tmp_path / "run")
    file.unlink()
    for each in (result, again, jaxdec.load(tmp_path / "run", MODEL)):
        assert each.labels == tuple(SITES)
        np.testing.assert_allclose([each.node(label=x) for x in SITES], PATH @ VALUES, rtol=1e-6)
    assert pickle.loads(pickle.dumps(result)).node(label="site_1") == result.node(2)


@pytest.mark.slow
@pytest.mark.parametrize("is_function", [False, True])
def test_a_directed_graph_trains_by_push_sum(is_function):
    graph = nx.cycle_graph(SITES, nx.DiGraph)
    graph.add_edge(SITES[0], SITES[2])
    W = np.array([[2, 0, 0, 3], [2, 3, 0, 0], [2, 3, 3, 0], [0, 0, 3, 3]]) / 6
    result = fit(jaxdec.topology.column_stochastic(lambda _: graph) if is_function else graph)
    expected = W @ VALUES / W.sum(axis=1)
    np.testing.assert_allclose([result.node(label=x) for x in SITES], expected, rtol=1e-6)
    np.testing.assert_allclose(result.model, VALUES.mean(), rtol=1e-6)


@pytest.mark.slow
def test_without_a_labelled_graph_the_values_label_the_nodes():
    result = fit("isolated", [30, 1, 20, 0], nodes=2)
    assert [result.node(label=x) for x in (0, 1, 20, 30)] == [40, 2.5, 40, 2.5]
    assert result.node(1) == 2.5
    with pytest.raises(ConfigError, match=r"no node has label=2; use one of \(0, 1, 20, 30\)"):
        result.node(label=2)
    with pytest.raises(ConfigError, match="either a position or label="):
        result.node("site_1")


@pytest.mark.parametrize(
    ("values", "labels", "expected"),
    [
        ([1.0, 2.0, 10.0], ["10", "1", "2"], [10, 1, 2]),
        (["0", "1", "2", "10"], [0, 1, 2, 10], ["0", "1", "2", "10"]),
        ([1, 2, 3], [0, 1, 2], [1, 2, 3]),
        (["b", "a"], ["x", "y"], ["a", "b"]),
    ],
)
def test_numbers_match_their_text_and_unrelated_labels_are_left_alone(values, labels, expected):
    shards = split_by({"id": values}, "id").matched(labels)
    assert shards.values == expected
    shards.check_order(labels)


@pytest.mark.parametrize(
    ("labels", "message"),
    [("cbx", "no row has the label 'x'"), ("CBA", "label 'C'"), ("cb", "2 nodes for 3 values")],
)
def test_a_partial_match_is_refused(labels, message):
    with pytest.raises(ConfigError, match=message):
        fit(nx.path_graph(labels), [*"abcc"], batch_size=6)


def test_the_plot_shows_the_labels_as_they_are():
    labels = ["Oslo", "$5 or $_", (1, 2)]
    figure = jaxdec.plot_topology(jaxdec.topology.from_networkx(nx.path_graph(labels)))
    figure.draw_without_rendering()
    assert set(map(str, labels)) <= {text.get_text() for text in figure.axes[0].texts}


def test_a_config_names_the_number_of_nodes_in_its_file(file):
    config = jaxdec.default_config()
    config.topology.update(name="from_file", file=str(file))
    with pytest.raises(ConfigError, match="has 4 nodes, not 8; set nodes=4"):
        factories.make_topology(config)


TASK = f"""
import numpy as np, jaxdec

def task(config):
    table = jaxdec.split_by({{"site": {SITES}, "x": np.float32({VALUES.tolist()})}}, "site")
    return jaxdec.Task(np.zeros((), "f"), lambda w, b: ((w - b["x"]) ** 2).mean() / 2, table)
"""


@pytest.mark.slow
def test_a_config_matches_its_file_with_its_task_and_refuses_a_changed_file(file, tmp_path):
    (tmp_path / "mine.py").write_text(TASK)
    config = jaxdec.default_config()
    config.update(nodes=4, batch_size=4, steps=1)
    config.task.file = str(tmp_path / "mine.py")
    config.topology.update(name="from_file", file=str(file))
    trainer.train_and_evaluate(config, tmp_path / "run")
    result = jaxdec.load(tmp_path / "run")
    assert result.labels == tuple(SITES)
    np.testing.assert_allclose(result.history["train/loss_nodes"][1], VALUES**2 / 2)
    nx.write_edgelist(nx.cycle_graph(SITES), file)
    with pytest.raises(ConfigError, match=r"other input files .config.topology.file"):
        trainer.train_and_evaluate(config, tmp_path / "run")


def by_site(result, sites=SITES):
    return np.array([result.node(label=site) for site in sites])


@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_function_may_list_its_nodes_in_any_order(lift):
    def graph(step):
        return jaxdec.topology.from_networkx(nx.path_graph(SITES), np.roll(SITES, step))

    np.testing.assert_allclose(by_site(fit(graph, steps=2, lift=lift)), PATH @ VALUES, rtol=1e-6)


@pytest.mark.parametrize("form", ["frame", "function", "file"])
def test_a_table_in_another_order_than_the_values_is_refused(form, tmp_path):
    frame = pd.DataFrame(PATH, SITES, SITES)
    frame.to_csv(path := tmp_path / "w.csv")
    forms = {"frame": frame, "function": lambda _: frame}
    with pytest.raises(ConfigError, match="row i of a table is node i"):
        fit(forms.get(form, {"name": "from_matrices", "matrices": path}))


def test_graphs_that_cannot_be_put_into_one_order_are_refused():
    frames = [pd.DataFrame(PATH, order, order) for order in (SITES, sorted(SITES))]
    with pytest.raises(ConfigError, match="labels in different orders"):
        jaxdec.topology.from_matrices(frames)
    with pytest.raises(ConfigError, match="labels in different orders"):
        changing.Changing(frames.__getitem__, 4, 2, ("row",), False).digest()
    with pytest.raises(ConfigError, match=r"topology\(1\) has no node 'site_3'"):
        changing.in_order_of(SITES, lambda _: nx.path_graph([*SITES[:3], "site3"]))(1)
    by_position = changing.in_order_of(SITES, lambda _: nx.path_graph(4))(1)
    np.testing.assert_allclose(by_position.toarray(), PATH)


@pytest.mark.slow
def test_a_run_of_0_10_keeps_its_marked_file_undirected(file, tmp_path):
    file.write_text("# Directed graph\n" + file.read_text() + "site_3 site_2\n")
    first = fit({"file": str(file), "directed": False}, workdir=(folder := tmp_path / "run"))
    saved = json.loads((folder / "config.json").read_text())
    saved["topology"]["directed"] = None
    del saved["jaxdec"]["tuples"]
    (folder / "config.json").write_text(json.dumps(saved))
    with pytest.raises(ConfigError, match=r"topology\.directed: False vs\. None"):
        fit(str(file), workdir=folder)
    assert fit({"file": str(file), "directed": False}, workdir=folder).summary == first.summary


@pytest.fixture(scope="module")
def restoring(tmp_path_factory):
    """The options for a step without a gradient, after one on the path of `SITES`."""
    fit(nx.path_graph(SITES), workdir=(folder := tmp_path_factory.mktemp("named")))
    return dict(restore=folder, steps=2, optimizer=optax.sgd(0.0), test=None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sites", "fields"),
    [
        (SITES, {"lift": "mesh"}),
        ([*SITES[:3], "a new site"], {"lift": "simulate"}),
        (SITES[:2], {"restore_rule": "nearest"}),
    ],
)
def test_a_restored_node_keeps_the_model_of_its_label(sites, fields, restoring):
    result = fit("isolated", np.resize(sites, 4), **restoring, **fields)
    np.testing.assert_allclose(by_site(result, sites), (PATH @ VALUES)[: len(sites)], rtol=1e-6)


@pytest.mark.slow
def test_restored_models_stay_with_data_that_go_by_position(restoring):
    train = jaxdec.each_node(lambda node: {"x": VALUES[node : node + 1]})
    with pytest.warns(UserWarning, match="models stay at their positions"):
        result = fit(nx.path_graph(SITES[::-1]), train=train, **restoring)
    np.testing.assert_allclose(by_site(result, SITES[::-1]), PATH @ PATH @ VALUES, rtol=1e-6)


@pytest.mark.slow
def test_the_same_matrix_with_other_labels_is_another_graph(tmp_path, capsys):
    fields = dict(optimizer="relay_sgd", algorithm={}, test=None, lift="simulate")
    fit(nx.path_graph(SITES), workdir=tmp_path, **fields)
    fit(nx.path_graph(sorted(SITES)), restore=tmp_path, steps=2, **fields)
    assert "received reset" in " ".join(capsys.readouterr().out.split())
