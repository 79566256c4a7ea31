"""Arranges the rows of a comparison by method and condition."""

import collections
from collections.abc import Collection, Mapping
from typing import Any

from jaxdec.studies.conditions import CONDITION, format_value, short
from jaxdec.studies.tuning import MethodResult


class TableLayout:
    """The place of each row in a table or a figure.

    A condition that several methods vary gets columns or panels. One that only one method varies
    becomes part of that method's name. A method that lacks the field is in all of its columns.

    Args:
      rows: The rows by their names.
      without: The fields that get neither, because they are on an axis.

    Attributes:
      fields: The fields that tell the columns apart.
      method: The method of each row, by the row's name.
      methods: The distinct methods.
      columns: For each column, the names of its rows by their methods.
      values: For each column, its values of `fields` as text. Beside set fields, unset ones are
        left out.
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
        placed = {name: self._values(row) for name, row in rows.items()}
        # A row that has all fields makes a column, and another one only if it fits none.
        keys: list[dict[str, Any]] = []
        for own in sorted(placed.values(), key=len, reverse=True):
            keys += [own] * (not any(_fits(own, key) for key in keys))
        self.values = [self._texts(key) for key in keys]
        self.columns: list[dict[str, list[str]]] = [{} for _ in keys]
        for name, own in placed.items():
            for key, column in zip(keys, self.columns, strict=True):
                if _fits(own, key):
                    column.setdefault(self.method[name], []).append(name)

    def _values(self, row: MethodResult) -> dict[str, Any]:
        """Returns a row's values of those `fields` that it has."""
        has = (x for x in self.fields if x in row.condition or row.settings.get(x) is not None)
        return {field: row.settings.get(field) for field in has}

    def _texts(self, values: Mapping[str, Any]) -> dict[str, str]:
        fields = [x for x in self.fields if values.get(x) is not None] or self.fields
        return {field: format_value(values.get(field)) for field in fields}

    @property
    def title(self) -> str:
        """The names of `fields`."""
        return ", ".join(map(short, self.fields))


def _fits(values: Mapping[str, Any], column: Mapping[str, Any]) -> bool:
    return all(x in column and repr(column[x]) == repr(values[x]) for x in values)
