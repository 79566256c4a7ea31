"""Tells a study's hyperparameters from its conditions, and names rows by their settings."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from ml_collections import ConfigDict

from jaxdec.algorithms import outer, table
from jaxdec.config import factories
from jaxdec.config.defaults import FIELDS
from jaxdec.studies.outcome import RATE, SPLIT, Outcome

CONDITION = "condition"  # The setting that holds a name from `compare(conditions=...)`.
_COMMUNICATION = ("keep", "delay", "fragments", "hub_gb_per_hour")
HYPERPARAMETERS = frozenset(
    field
    for field, (default, _) in FIELDS.items()
    if field.startswith(("algorithm.", "outer.", "schedule."))
    and field.partition(".")[2] not in _COMMUNICATION
    and (default in (int, float) or type(default) in (int, float))
)


def tunable(runs: Sequence[Outcome]) -> frozenset[str]:
    """Returns the fields that validation data may choose for a label's runs.

    A registered method may mean anything by the name of an argument, except by its learning rate.
    """
    groups = tuple(f"{group}." for run in runs for group in run.registered)
    own = {x for x in HYPERPARAMETERS if x.startswith(groups) and not x.endswith(".learning_rate")}
    return (HYPERPARAMETERS - own).union(*(run.tune for run in runs))


def registered_groups(fields: Mapping[str, Any] | ConfigDict) -> list[str]:
    """Returns the groups in which a config, or its fields by dotted name, has a user's method.

    >>> registered_groups({"algorithm.name": "mine", "outer.name": "nesterov"})
    ['algorithm']
    """
    methods = {None, *table.BUILTIN, *factories.CUSTOM_ALGORITHMS}
    known = {"algorithm": methods, "outer": {*methods, *outer.NAMES}}
    return [group for group, names in known.items() if fields.get(f"{group}.name") not in names]


def among(runs: Sequence[Outcome], tuned: Collection[str]) -> list[str]:
    """Returns the conditions in which runs differ, if the fields `tuned` are chosen."""
    return [
        x for x in varying_fields(run.settings for run in runs) if x not in tuned and x != SPLIT
    ]


def varying_fields(settings: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the fields that do not have one value in all of `settings`."""
    every = list(settings)
    fields = dict.fromkeys(field for each in every for field in each)
    return [x for x in fields if len({repr(each.get(x)) for each in every}) > 1]


def group_runs(runs: Sequence[Outcome], fields: Sequence[str]) -> list[list[Outcome]]:
    """Groups runs by their values of `fields`."""
    groups: dict[str, list[Outcome]] = {}
    for run in runs:
        groups.setdefault(repr([run.settings.get(x) for x in fields]), []).append(run)
    return list(groups.values())


def row_name(label: str, values: Mapping[str, Any]) -> str:
    """Returns the name of a row.

    >>> row_name("dsgd", {"topology.name": "ring", "algorithm.momentum": 0.5, CONDITION: "IID"})
    'dsgd, topology=ring, momentum=0.5, IID'
    """
    parts = [f"{x}" if k == CONDITION else f"{short(k)}={x}" for k, x in values.items()]
    return ", ".join([str(label), *parts]) if parts else label


def short(field: str) -> str:
    """Returns what a table calls a config field."""
    return field.removesuffix(".name").removeprefix("algorithm.")


def format_value(value: object) -> str:
    """Returns a field's value as a table or a figure shows it."""
    return f"{value:g}" if isinstance(value, float) else str(value)


def default_labels(
    runs: Sequence[tuple[str, Mapping[str, Any]]], tune: Collection[str] = ()
) -> list[str]:
    """Names runs, given their algorithms and overrides.

    Validation data would choose among the hyperparameters of one label. Those that differ therefore
    enter the labels, except for the rate and the fields in `tune`.
    """
    splits = {x.get(SPLIT) for _, x in runs} - {None}
    fields = (
        set(varying_fields(x for _, x in runs)) & HYPERPARAMETERS - {RATE, *tune}
        if splits
        else set()
    )
    if len(splits) > 1:
        fields.add(SPLIT)
    return [row_name(name, {k: x[k] for k in sorted(fields & x.keys())}) for name, x in runs]
