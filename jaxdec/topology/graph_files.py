"""Reads a graph from an edge list, a GraphML file or a GML file."""

from __future__ import annotations

import ast
import itertools
import math
import os
import pathlib
import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from jaxdec import limits
from jaxdec.errors import warn
from jaxdec.files import tables, text
from jaxdec.topology import labels
from jaxdec.topology.core import MAX_DENSE_NODES, MAX_MESSAGES, Topology
from jaxdec.topology.static import DisconnectedError, from_networkx

if TYPE_CHECKING:
    import networkx as nx

_TOO_LARGE = (
    f"the graph exceeds the limit of {MAX_DENSE_NODES} nodes or {MAX_MESSAGES} messages per round; "
    "save a part of it"
)
# The names of an edge's two ends in a header, without spaces, underscores and a final "id".
_HEADERS = (
    ("source", "target"),
    ("source", "destination"),
    ("src", "dst"),
    ("from", "to"),
    ("fromnode", "tonode"),
    ("node1", "node2"),
    ("id1", "id2"),
)
_SEPARATORS = {";": "semicolons", ",": "commas", " ": "white space", "\t": "white space"}
_COMMENT = re.compile(rf'^\s*"?(?!{tables.SPREADSHEET_ERROR})(#|%|sep=).*|\s#\s.*')
# A missing value, or a number whose digits a spreadsheet has grouped.
_NO_LABEL = re.compile(
    rf"{tables.SPREADSHEET_ERROR}|nan|NaN|n/a|N/A|\d{{1,3}}(\.\d{{3}}|([,\s]\d{{3}})+)"
)
_NUMBER = re.compile(r"[-+]?\d*[.,]?\d+([eE][-+]?\d+)?")
_ATTRIBUTES = re.compile(r"\s(\{.*\})\s*$")  # As `networkx.write_edgelist` writes them.
_GML_START = re.compile(r"^\s*graph\s*\[", re.MULTILINE)
# NetworkX reads 5e-05 as 5, because it has no decimal point. Strings and comments are skipped.
_GML_MANTISSA = re.compile(r'"[^"]*"|#.*|(?<![\w.])(\d+)(?=[eE][+-]?\d+\b)')
_ELEMENT = {"GraphML": r"<(\w+:)?{}\s", "GML": r"\b{}\s*\["}
_OTHER_FORMATS = {"GEXF": r"<gexf\b", "Matrix Market": r"\A%+ *MatrixMarket", "Pajek": r"\A\*"}
_KONECT = re.compile(r"% *(sym|asym|bip)\b")
# The marks of KONECT and SNAP.
_DIRECTED = re.compile(r"\A% *asym\b|^# *directed\b", re.IGNORECASE | re.MULTILINE)


def from_file(
    path: str | os.PathLike[str], directed: bool | None = None, weighted: bool | None = None
) -> Topology:
    """Creates a topology from an edge list, a GraphML file or a GML file.

    Args:
      path: The file. See `read_graph` for the formats.
      directed: Whether the edges are one-way. See `read_graph`.
      weighted: Whether to use the edges' weights, as in `from_networkx`. By default they are
        dropped with a warning.

    Returns:
      The result of `from_networkx` for the file's graph. Nodes are sorted if their labels are whole
      numbers, and otherwise have the order in which the file first names them.

    Raises:
      ValueError: If the file cannot be read, or its graph is too large or not connected.

    Examples:
      >>> import pathlib, tempfile
      >>> from jaxdec.topology import from_file
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     path = pathlib.Path(folder, "links.csv")
      ...     _ = path.write_text("Oslo,Bergen")
      ...     from_file(path).labels
      ('Oslo', 'Bergen')
    """
    graph = read_graph(path, directed)
    if weighted is None and len({str(x) for *_, x in graph.edges(data="weight", default=1.0)}) > 1:
        warn(
            f"the edge weights of {path} are not used; set weighted=True to use them, or "
            "weighted=False to silence this warning"
        )
    for a, b, weight in graph.edges(data="weight") if weighted else ():
        if weight is None or weight != weight:
            raise ValueError(
                f"{path}: the edge from {a!r} to {b!r} has no weight, or several; name that column "
                "or attribute weight, give each edge one, or remove weighted=True"
            )
    try:
        return from_networkx(graph, labels.in_order(graph), weighted=bool(weighted))
    except ValueError as error:
        reason = str(error)
        if isinstance(error, DisconnectedError):
            reason += ", where graph = jaxdec.topology.read_graph(path)"
        raise ValueError(f"{path}: {reason}") from error


def read_graph(path: str | os.PathLike[str], directed: bool | None = None) -> nx.Graph:
    """Reads a NetworkX graph from an edge list, a GraphML file or a GML file.

    An edge list has two nodes per line, and optionally a weight. White space, commas or semicolons
    separate them. It may have comments after # or %, and begin with its number of nodes or with a
    header such as `source,target,weight`.
    In GraphML and GML, the attribute "label" or "name" names the nodes if it tells them apart.

    Args:
      path: The file, which is Unicode text and may be compressed.
      directed: Whether the edges are one-way. By default the file decides. An edge list is
        undirected, unless it has the mark of SNAP, KONECT or Gephi.

    Returns:
      The graph, which need not be connected. Labels that are whole numbers become integers. An
      edge that an edge list repeats with another weight has the weight NaN.

    Raises:
      ValueError: If the file cannot be read, or is too large for a topology.

    Examples:
      >>> import pathlib, tempfile
      >>> from jaxdec.topology import read_graph
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = (path := pathlib.Path(folder, "links.txt")).write_text("Oslo Rome")
      ...     list(read_graph(path).edges)
      [('Oslo', 'Rome')]
    """
    import networkx as nx

    head = (content := text.read(path, limits.WHOLE_FILE))[: text.BLOCK]
    for name, mark in _OTHER_FORMATS.items():
        if re.search(mark, head):
            raise ValueError(f"{path} has the format of {name}; save an edge list or GraphML")
    if markup := _markup(path, head):
        graph = _marked_up(path, content, markup)
    else:
        konect = _KONECT.match(head)
        is_one_way = _is_marked_directed(path) if directed is None else directed
        graph = _edge_list(path, is_one_way, is_konect=bool(konect))
        if konect and konect[1] == "bip":
            _check_sides(path)
    if not graph.number_of_edges():
        raise ValueError(f"{path} holds no edges; write two nodes per line, or use GraphML or GML")
    if directed is not None and directed != graph.is_directed():
        graph = graph.to_directed() if directed else graph.to_undirected()
    _warn_of_similar_labels(path, graph)
    numbers = {label: labels.whole_number(label) for label in graph}
    is_padded = any(re.match(r"0\d", str(label)) for label in graph)  # Postal codes stay text.
    return graph if is_padded or None in numbers.values() else nx.relabel_nodes(graph, numbers)


def marked_directions(path: str | os.PathLike[str]) -> set[str]:
    """Returns what an edge list's comments, or Gephi's column "Type", call its links.

    The result has "directed" if some links are one-way. It is empty for the other formats.
    """
    if _markup(path, head := text.head(path)):
        return set()
    rows = ([cell.lower() for cell in cells] for _, cells in _rows(path))
    kinds = {"directed"} if _DIRECTED.search(head) else set()
    if "type" in (names := next(rows, [])) and _header(names):
        kinds |= {dict(zip(names, cells, strict=False)).get("type", "") for cells in rows}
    return kinds


def _markup(path: str | os.PathLike[str], head: str) -> str | None:
    """Returns "GraphML" or "GML", or None for an edge list."""
    if head.lstrip().startswith("<"):
        return "GraphML"
    return "GML" if ".gml" in pathlib.Path(path).suffixes or _GML_START.search(head) else None


def _is_marked_directed(path: str | os.PathLike[str]) -> bool:
    if (kinds := marked_directions(path)) >= {"directed", "undirected"}:
        raise ValueError(
            f"{path} has both directed and undirected edges; set directed=False, or list both "
            "directions of the undirected ones and set directed=True"
        )
    return "directed" in kinds


def _check_sides(path: str | os.PathLike[str]) -> None:
    """Raises ValueError if a name is on both sides of a bipartite graph, which would merge them."""
    edges = [cells for _, cells in _rows(path)]
    if both := {cells[0] for cells in edges} & {cells[1] for cells in edges}:
        raise ValueError(
            f"{path} is marked as bipartite, but {min(both)!r} is in both columns; give each side "
            "its own names, or remove the first line if equal names are one node"
        )


def _warn_of_similar_labels(path: str | os.PathLike[str], graph: nx.Graph) -> None:
    seen: dict[str, Any] = {}
    for label in graph:
        if (other := seen.setdefault(labels.loosely(label), label)) != label:
            warn(f"{path} has both the nodes {other!r} and {label!r}; spell each name one way")
            return


def _marked_up(path: str | os.PathLike[str], content: str, format_: str) -> nx.Graph:
    """Reads GraphML or GML."""
    import networkx as nx

    for element, limit in (("node", MAX_DENSE_NODES), ("edge", MAX_MESSAGES)):
        found = re.finditer(_ELEMENT[format_].format(element), content)
        if any(itertools.islice(found, limit, None)):
            raise ValueError(f"{path}: {_TOO_LARGE}")
    try:
        if format_ == "GraphML":
            graph = nx.parse_graphml(content)
        else:
            content = _GML_MANTISSA.sub(lambda x: f"{x[1]}.0" if x[1] else x[0], content)
            graph = nx.parse_gml(_with_parallel_edges(content), label=None)
    except Exception as error:  # The parsers let many kinds of errors through.
        reason = re.sub(r"at \((\d+), \d+\)", r"in line \1", " ".join(str(error).split()))
        raise ValueError(
            f"{path} is not valid {format_} ({reason[-200:]}); repair it, or save it again"
        ) from error
    for *_, attributes in graph.edges(data=True):
        if (weight := _weight_in(graph.graph.get("edge_default", {}) | attributes)) != "":
            attributes.setdefault("weight", weight)
    for attribute in ("label", "name"):
        names = {node: str(x) for node, x in nx.get_node_attributes(graph, attribute).items()}
        if len(set(names.values())) == len(graph):
            return nx.relabel_nodes(graph, names)
    return graph


def _weight_in(attributes: dict[Any, Any]) -> Any:
    """Returns an edge's attribute "weight", or else its numeric "value", or else empty text."""
    lowered = {str(name).lower(): value for name, value in attributes.items()}
    value = lowered.get("value")
    return lowered.get("weight", value if isinstance(value, int | float) else "")


def _with_parallel_edges(gml: str) -> str:
    """Allows parallel links, which many files have without saying so."""
    is_declared = re.search(r"\bmultigraph\s+\d", gml)
    return gml if is_declared else _GML_START.sub(r"\g<0> multigraph 1 ", gml, count=1)


def _edge_list(path: str | os.PathLike[str], directed: bool, *, is_konect: bool) -> nx.Graph:
    import networkx as nx

    graph = nx.DiGraph() if directed else nx.Graph()
    columns: list[int] | None = None
    messages, may_be_text = 0, False
    count = None
    for where, cells in _rows(path):
        if columns is None and len(cells) == 1 and cells[0].isdecimal():
            count = int(cells[0])
            continue
        if columns is None:
            width = len(cells)
            if columns := _header(cells):
                may_be_text = "value" in cells[columns[-1]].lower()
                continue
            if width > 3 and not is_konect:  # Its fourth column is a time.
                raise ValueError(
                    f"{where} has {width} columns; keep two nodes and a weight, name the columns "
                    "in a header such as source,target,weight, or read a matrix with from_matrices"
                )
            columns, width = [0, 1, 2], 4 if is_konect else 3
        source, target, *weight = (cells[i] if i < len(cells) else "" for i in columns)
        if not (source and target) or len(cells) > width:
            raise ValueError(
                f"{where} has the cells {str(cells)[:80]}; write two nodes and at most a weight, "
                "quote names that contain a separator, or begin the line with #"
            )
        if unclear := next(filter(_NO_LABEL.fullmatch, (source, target)), None):
            raise ValueError(
                f"{where}: the node {unclear!r} is a missing value or a formatted number; write a "
                "name or plain digits"
            )
        messages += (1 if directed else 2) * (not graph.has_edge(source, target))
        graph.add_edge(source, target)
        if any(weight) and (not may_be_text or _NUMBER.fullmatch(weight[0])):
            value = _weight(weight[0], where)
            if graph.edges[source, target].setdefault("weight", value) != value:
                graph.edges[source, target]["weight"] = math.nan
        if len(graph) > MAX_DENSE_NODES or messages > MAX_MESSAGES:
            raise ValueError(f"{where}: {_TOO_LARGE}")
    if count not in (None, len(graph)):
        raise ValueError(
            f"{path} begins with a count of {count} nodes, but its edges name {len(graph)}; give "
            "each node an edge, or correct the count"
        )
    _check_first_edge(path)
    return graph


def _check_first_edge(path: str | os.PathLike[str]) -> None:
    """Raises ValueError if the first line may be a title, or count the nodes and edges."""
    where, first = next(rows := _rows(path), ("", []))
    if len(first) < 2 or _header(first):
        return
    edges = [frozenset(cells[:2]) for _, cells in rows]
    nodes = set[str]().union(*edges)
    if nodes and all(map(str.isdecimal, nodes)) and not any(map(_NUMBER.fullmatch, first)):
        raise ValueError(f"{where} has words, but all other nodes are numbers; begin it with #")
    if len(set(first[:-1])) > 1 or not all(map(str.isdecimal, first)):
        return
    if int(first[0]) >= len(nodes) > 0 and int(first[-1]) in (len(edges), len(set(edges))):
        raise ValueError(
            f"{where} may be an edge, or count the nodes and edges; begin it with # if it counts "
            "them, and otherwise put the header source, target above it"
        )


def _header(cells: Iterable[str]) -> list[int] | None:
    """Returns the columns of source, target and any weight, or None if `cells` is no header."""
    names = [re.sub(r"[\W_]", "", cell.lower()).removesuffix("id") for cell in cells]
    for ends in _HEADERS:
        if set(ends) <= set(names):
            others = [name for name in ("weight", "value") if name in names][:1]
            return [names.index(name) for name in (*ends, *others)]
    return None


def _weight(cell: str, where: str) -> float:
    try:
        return float(cell.replace(",", "."))
    except ValueError:
        raise ValueError(
            f"{where}: the weight {cell[:40]!r} is not a number; quote names that contain a "
            "separator, and call the columns of a header source, target and weight"
        ) from None


def _rows(path: str | os.PathLike[str]) -> Iterator[tuple[str, list[str]]]:
    """Yields the place and the cells of each line of an edge list that has any."""
    kind, first = None, None
    for number, whole in enumerate(text.lines(path), 1):
        line, where = _COMMENT.sub("", whole.rstrip("\n")), f"{path}, line {number}"
        if not line.strip(' \t,;"\xa0\x1a'):
            continue
        if re.search(r'(^|[\s,;])"[^"]*$', line) and line.count('"') % 2:
            raise ValueError(f"{where}: a quoted name does not end in its line; shorten it")
        weight = []
        try:
            if found := _ATTRIBUTES.search(line):
                attributes: Any = ast.literal_eval(re.sub(r"np\.\w+", "", found[1]))
                line, weight = line[: found.start()], [str(_weight_in(attributes))]
        except (AttributeError, RecursionError, SyntaxError, ValueError) as error:
            raise ValueError(f"{where}: cannot parse {whole[:60]!r} as an edge") from error
        separator = tables.separator_of(line)
        cells = tables.split(line, separator) + list(filter(None, weight))
        if first is None and len(cells) == 1:  # A count has no separator.
            yield where, cells
            continue
        kind = kind or _SEPARATORS[separator]
        if _SEPARATORS[separator] != kind:
            raise ValueError(
                f"{where}: {line[:60]!r} is not separated by {kind}, as the first line is; use one "
                "separator, and begin titles and notes with #"
            )
        if separator == "\t":
            cells = _aligned(cells, first or cells)
        first = first or cells
        yield where, cells


def _aligned(cells: list[str], first: list[str]) -> list[str]:
    """Puts tab-separated cells into the columns of the first row.

    Repeated tabs mean an empty cell, or only line up the text if the row lacks no cell.
    """
    filled = [cell for cell in cells if cell]
    if not _header(first):
        return cells if len(filled) < len(first) == len(cells) and cells is not first else filled
    has_index = cells[0] and not first[0]  # pandas does not name that column.
    if has_index or len(filled) != sum(map(bool, first)):
        return cells
    return [filled.pop(0) if name else "" for name in first]
