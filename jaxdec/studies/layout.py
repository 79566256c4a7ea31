"""Arranges the rows of a comparison by method and condition."""

import collections
from collections.abc import Collection, Mapping

from jaxdec.studies.conditions import CONDITION, format_value, short
from jaxdec.studies.tuning import MethodResult


class TableLayout:
    """The place of each row in a table or a figure.

    A condition that several methods vary gets columns or panels. One that only one method varies
    becomes part of that method's name.

    Args:
      rows: The rows by their names.
      without: The fields that get neither, because they are on an axis.

    Attributes:
      fields: The fields that tell the columns apart.
      method: The method of each row, by the row's name.
      methods: The distinct methods.
      columns: For each column, the names of its rows by their methods.
      values: For each column, its values of `fields` as text.
    """

    def __init__(self, rows: Mapping[str, MethodResult], without: Collection[str] = ()):
        labels = collections.defaultdict(set)
        for row in rows.values():
            for field in row.condition:
                labels[field].add(row.label)
        shared = [x for x, each in labels.items() if len(each) > 1 or x == CONDITION]
        self.fields = [x for x in shared if x not in without]
        self.method = {name: row.name([*self.fields, *without]) for name, row in rows.items()}
        self.methods = list(dict.fromkeys(self.method.values()))
        columns: dict[str, dict[str, list[str]]] = {}
        self.values: list[list[str]] = []
        for name, row in rows.items():
            values = [row.settings.get(x) for x in self.fields]
            if repr(values) not in columns:
                self.values.append([format_value(x) for x in values])
            columns.setdefault(repr(values), {}).setdefault(self.method[name], []).append(name)
        self.columns = list(columns.values())

    @property
    def title(self) -> str:
        """The names of `fields`."""
        return ", ".join(map(short, self.fields))
