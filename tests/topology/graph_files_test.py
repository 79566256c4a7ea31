"""Edge lists, GraphML, GML and directed graphs become topologies, or get a one-line error."""

import gzip
import tracemalloc

import networkx as nx
import numpy as np
import pytest

from jaxdec import limits, topology
from jaxdec.topology import from_file, from_networkx, graph_files, read_graph

EDGES = [("Oslo", "Bodø"), ("Bodø", "Tromsø"), ("Bodø", "Alta")]
LABELS = ("Oslo", "Bodø", "Tromsø", "Alta")
STAR = np.array([[3, 1, 0, 0], [1, 1, 1, 1], [0, 1, 3, 0], [0, 1, 0, 3]]) / 4


def rows(form, head=""):
    return head + "".join(form.format(a, b) for a, b in EDGES)


@pytest.fixture
def saved(tmp_path):
    def save(content, name="links.txt"):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return tmp_path / name

    return save


@pytest.mark.parametrize(
    "content",
    [
        rows("{} {}\n"),
        rows("  {}\t{}  # a road\r\n", "# Roads\n% of Norway\n\n"),
        rows("{0} {1}\r{1}  {0}\r"),
        rows("{}, {}\n", "Source, Target\n"),
        rows('"{}";"{}";;\r\n;;;\r\n', "sep=;\r\nfrom;to;;\r\n").encode("utf-8-sig"),
        rows("{}\t{}\r\n", "FromNodeId\tToNodeId\r\n").encode("utf-16"),
        rows("7,{1},road,{0}\n", ",target,type,source\n"),
        rows("{} {} {{}}\n"),
        rows("{} {} 0,5\n"),
        rows("{},{}\n", "4\n"),
        "\n".join(nx.generate_graphml(nx.Graph(EDGES))),
        "\n".join(nx.generate_gml(nx.Graph(EDGES))),
    ],
    ids=range(12),
)
def test_each_form_gives_the_same_graph(content, saved):
    found = from_file(saved(content))
    assert found.labels == LABELS
    np.testing.assert_allclose(found.matrix(0), STAR)


def test_names_may_have_spaces_and_commas_and_numbers_are_sorted(saved):
    assert from_file(saved('New York,"Paris, TX"\n')).labels == ("New York", "Paris, TX")
    assert from_file(saved("New York\tParis, TX\n")).labels == ("New York", "Paris, TX")
    assert from_file(saved(gzip.compress(b"10 2\n2.0 9\n"), "g.gz")).labels == (2, 9, 10)
    assert from_file(saved("10115 01067\n")).labels == ("01067", "10115")
    assert from_file(saved("1.20e+01 3.00e+00\n")).labels == (3, 12)
    with pytest.warns(UserWarning, match="both the nodes 'Oslo' and 'OSLO'"):
        from_file(saved("Oslo Alta\nAlta OSLO\n"))


def test_gml_may_repeat_links_and_labels(saved):
    nodes = "".join(f'node [ id {i} label "{name}" ]\n' for i, name in enumerate("aab"))
    links = "".join(f"edge [ source {i} target 2 ]\n" for i in (0, 1, 1))
    found = from_file(saved(f"graph [\n{nodes}{links}]"))
    assert (found.labels, found.messages(0)) == ((0, 1, 2), 4)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("a b\nc\n", "line 2 has the cells"),
        ("a,b\n,c\n", "line 2 has the cells"),
        ("a b\nb c 1 2\n", "line 2 has the cells"),
        ("0 1 1 0\n", "line 1 has 4 columns.*from_matrices"),
        ("a b\nb New York\n", "line 2: the weight 'York' is not a number"),
        ("My roads\na,b\n", "line 2: 'a,b' is not separated by white space"),
        ("a b {'weight': }\n", "line 1: cannot parse"),
        ("head tail\na b\nb c\n", r"\['head', 'tail'\] are outside.*subgraph.*read_graph"),
        ("1;2\n2;1.000\n", "line 2: the node '1.000' is a missing value or a formatted number"),
        ("1,2\n#N/A,2\n", "line 2: the node '#N/A'"),
        ("4\n0 1\n1 2\n", "a count of 4 nodes, but its edges name 3"),
        ("3 2\n1 2\n1 3\n", "line 1 may be an edge, or count the nodes and edges"),
        ("3 2\n1 2\n2 1\n1 3\n3 1\n", "line 1 may be an edge, or count"),
        ("My roads\n1\t2\n", "line 1 has words, but all other nodes are numbers"),
        ('a,"b\nc",d\n', "line 1: a quoted name does not end"),
        ("source,target\n", "holds no edges"),
        ("%%MatrixMarket matrix\n2 2 1\n1 2\n", "Matrix Market"),
        ("%MatrixMarket matrix\n2 2 1\n1 2\n", "Matrix Market"),
        ('<?xml version="1.0"?>\n<gexf version="1.2"/>', "GEXF"),
        ("1\t2\t5\n2\t\t1\n", "line 2 has the cells"),
        ("a b\nb Bodø\n".encode("latin1"), "not UTF-8 text .line 2"),
        ("<graphml>\n<graph>\n<node", "not valid GraphML.*line 3"),
        ("graph [\nnode [ id 0 ]\nnode [ id 1 ? ] ]", "not valid GML.*line 3"),
    ],
)
def test_a_damaged_file_gets_one_line_with_its_name(content, message, saved):
    with pytest.raises(ValueError, match=f"links.txt.*{message}") as raised:
        from_file(saved(content))
    assert "\n" not in str(raised.value)


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(ValueError, match=r"none\.gml cannot be read"):
        from_file(tmp_path / "none.gml")


def test_weights_are_used_only_on_request(saved):
    path = saved("a b {'weight': 4}\nb c {'weight': np.float64(2.0)}\n")
    with pytest.warns(UserWarning, match="weights of .*links.txt are not used"):
        assert from_file(path) == from_file(path, weighted=False) == from_networkx(nx.path_graph(3))
    expected = [[0.6, 0.4, 0], [0.4, 0.4, 0.2], [0, 0.2, 0.8]]  # 1 and 0.5 over 1 + 1.5.
    np.testing.assert_allclose(from_file(path, weighted=True).matrix(0), expected)
    refused = {"a b": "has no weight", "a b -1": "the weight -1.0", "a b 1\nb a 2": "or several"}
    for content, message in refused.items():
        with pytest.raises(ValueError, match=message):
            from_file(saved(content), weighted=True)
    assert from_file(saved("a b 1\nb a 2\n"), weighted=False).n == 2


def test_a_node_of_a_directed_graph_divides_its_weight_among_its_successors(saved):
    graph = nx.DiGraph(["ab", "ac", "bc", "ca", "aa"])
    found = from_networkx(graph)
    expected = [[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]]
    np.testing.assert_allclose(found.matrix(0), expected)
    assert found.column_stochastic
    assert not from_networkx(nx.cycle_graph(3, nx.DiGraph)).column_stochastic
    assert from_file(saved("a b\na c\nb c\nc a\n"), directed=True) == found
    path = saved("\n".join(nx.generate_graphml(graph)))
    assert from_file(path) == found
    assert from_file(path, directed=False) == from_networkx(nx.complete_graph(3))
    with pytest.raises(ValueError, match=r"networkx\.strongly_connected_components"):
        from_networkx(nx.DiGraph(["ab", "ba", "bc"]))


def test_derived_topologies_keep_the_labels():
    graph = topology.drop_links(from_networkx(nx.Graph(EDGES)), 0.1)
    assert topology.with_mean(topology.lazy(graph), 2).labels == LABELS


@pytest.mark.slow
def test_the_limits_apply_before_a_table_is_built(saved):
    with pytest.raises(ValueError, match="line 16384: the graph exceeds the limit of 16384 nodes"):
        from_file(saved("".join(f"{i} {i + 1}\n" for i in range(20_000))))
    star = nx.star_graph(16_000)
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="16000 neighbours"):
            from_networkx(star)
        assert tracemalloc.get_traced_memory()[1] < 2**26
    finally:
        tracemalloc.stop()


GML = """graph [ node [ id 1 ] node [ id 2 ] node [ id 3 ]
edge [ source 1 target 2 {0} 5e-05 ] edge [ source 2 target 3 {0} 1.5E+1 ] ]"""
GRAPHML = """<graphml xmlns="http://graphml.graphdrawing.org/xmlns">
<key id="w" for="edge" attr.name="{}" attr.type="double"><default>15</default></key>
<graph edgedefault="undirected"><node id="1"/><node id="2"/><node id="3"/>
<edge source="1" target="2"><data key="w">5e-05</data></edge><edge source="2" target="3"/>
</graph></graphml>"""
WEIGHTED = {
    "empty cell": "source\ttarget\tnote\tweight\tkm\n1\t2\tnew\t5e-05\t7\n2\t3\t\t15\t8\n",
    "index": "\tsource\ttarget\tnote\tweight\n0\t1\t2\t\t5e-05\n1\t2\t3\told\t15\n",
    "lined up": "source\t\ttarget\tweight\n1\t2\t\t5e-05\n2\t\t\t3\t15\n",
    "lined up without a header": "\t1\t\t2\t5e-05\n2\t3\t\t\t15\n",
    "column value": "source,target,Value\n1,2,5e-05\n2,3,15\n",
    "both columns": "source,target,value,weight\n1,2,7,5e-05\n2,3,8,15\n",
    "attributes": "1 2 {'Weight': 5e-05}\n2 3 {'Weight': 15}\n",
    "KONECT": "% sym posweighted\n% 2 3 3\n1 2 5e-05 1246255200\n2 3 15 1246255220\n",
    **{f"GML {name}": GML.format(name) for name in ("weight", "value")},
    **{f"GraphML {name}": GRAPHML.format(name) for name in ("weight", "Weight")},
}


@pytest.mark.parametrize("form", WEIGHTED)
def test_each_form_gives_the_same_weights(form, saved):
    edges = read_graph(saved(WEIGHTED[form])).edges(data="weight")
    assert sorted(edges) == [(1, 2, 5e-05), (2, 3, 15)]


def test_text_stays_text(saved):
    gml = (
        'graph [ node [ id 0 label "room 5e3" ] node [ id 1 label "b" ] edge [ source 0 target 1 ]]'
    )
    for content in (gml, "source,target,value\nroom 5e3,b,high\n"):
        assert list(read_graph(saved(content)).edges(data=True)) == [("room 5e3", "b", {})]


@pytest.mark.parametrize(
    ("form", "one_way", "two_way"),
    [
        ("# {} graph\n1\t2\n", "Directed", "Undirected"),
        ("% {} unweighted\n1 2\n", "asym", "sym"),
        ("Source,Target,Type\n1,2,{}\n", "Directed", "Undirected"),
    ],
)
def test_a_file_that_is_marked_as_directed_is_read_so(form, one_way, two_way, saved):
    assert not read_graph(saved(form.format(two_way))).is_directed()
    path = saved(form.format(one_way))
    assert [read_graph(path, x).is_directed() for x in (None, False, True)] == [True, False, True]


def test_only_the_column_type_marks_a_direction_and_it_must_not_mix_them(saved):
    assert not read_graph(saved("source,target,role\nLang,Metropolis,directed\n")).is_directed()
    with pytest.raises(ValueError, match="both directed and undirected"):
        read_graph(saved("Source,Target,Type\n1,2,Directed\n2,3,Undirected\n"))


def test_numbers_that_are_not_what_they_seem_are_reported(saved):
    assert len(read_graph(saved("% bip unweighted\n1 3\n2 3\n"))) == 3
    with pytest.raises(ValueError, match="is marked as bipartite, but '1' is in both"):
        read_graph(saved("% bip unweighted\n1 1\n1 2\n"))
    with pytest.raises(ValueError, match="line 1 may be an edge, or count"):
        read_graph(saved("2 2 1\n1 2\n", "links.mtx"))


@pytest.mark.parametrize("content", [GML, GRAPHML], ids=["GML", "GraphML"])
@pytest.mark.parametrize("limit", ["MAX_DENSE_NODES", "MAX_MESSAGES", "WHOLE_FILE"])
def test_an_oversized_file_is_not_parsed(content, limit, saved, monkeypatch):
    text = content.format("weight")
    path = saved(gzip.compress(text.encode()), "links.gz")
    size = {"MAX_DENSE_NODES": 3, "MAX_MESSAGES": 2, "WHOLE_FILE": len(text)}[limit]

    def allow(most):
        if limit == "WHOLE_FILE":
            monkeypatch.setattr(limits, limit, limits.WHOLE_FILE._replace(most=most))
        else:
            monkeypatch.setattr(graph_files, limit, most)

    allow(size)
    assert len(read_graph(path)) == 3
    allow(size - 1)
    monkeypatch.delattr(nx, "parse_gml")
    monkeypatch.delattr(nx, "parse_graphml")
    with pytest.raises(ValueError, match=r"links\.gz.* exceeds the limit"):
        read_graph(path)
