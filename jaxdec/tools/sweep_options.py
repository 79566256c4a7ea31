"""Reads the arguments of a sweep's `add` that describe the study instead of a run's config."""

import collections
import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
from ml_collections import ConfigDict

from jaxdec import data
from jaxdec.config.fields import flat
from jaxdec.data.vision import folder_datasets
from jaxdec.errors import ConfigError, suggestion
from jaxdec.studies import criteria
from jaxdec.studies.outcome import SPLIT
from jaxdec.studies.workdirs import Entry
from jaxdec.tools.config_file import Overrides

LABEL, TUNE, TUNE_ON = NAMES = "label", "tune", "tune_on"  # A config's own fields take precedence.


def plain(value: Any) -> Any:
    """Returns a copy of a value, in which NumPy's scalars have become Python's."""
    if type(value) in (tuple, list):
        return type(value)(map(plain, value))
    return value.item() if isinstance(value, np.generic) else copy.deepcopy(value)


def split(added: Overrides, config: ConfigDict) -> tuple[Entry, Overrides]:
    """Returns the options that a run sets, and its other arguments.

    Raises:
      ConfigError: An option is invalid.
    """
    names = [name for name in NAMES if name not in config]
    options = {name: added[name] for name in names if added.get(name) is not None}
    if LABEL in options:
        options[LABEL] = str(options[LABEL])
    if TUNE_ON in options:
        criteria.check(options[TUNE_ON])
    tune = options.get(TUNE, ())
    if not isinstance(tune, tuple | list) or not all(isinstance(x, str) for x in tune):
        raise ConfigError(f"{tune=} must be a tuple of fields, such as ('algorithm.beta',)")
    return options, {name: x for name, x in added.items() if name not in names}


def by_label(entries: Sequence[Entry], configs: Sequence[ConfigDict]) -> list[Entry]:
    """Returns the entries, each with the `tune` and `tune_on` that any run of its label has.

    Raises:
      ConfigError: A label has several criteria, or cannot be tuned as its runs ask.
    """
    known = list(dict.fromkeys(x for entry in entries for x in entry["settings"] if x != SPLIT))
    shared: dict[str, Entry] = collections.defaultdict(dict)
    for entry, config in zip(entries, configs, strict=True):
        label, own = entry[LABEL], shared[entry[LABEL]]
        for field in entry.get(TUNE, ()):
            if field in ("seed", SPLIT) or not (field in known or field in flat(config)):
                hint = suggestion(field, known) if known else "remove it"
                raise ConfigError(
                    f"tune={entry[TUNE]!r} names {field}, which is no setting; {hint}"
                )
            own[TUNE] = sorted({*own.get(TUNE, ()), field})
        if TUNE_ON in entry and own.setdefault(TUNE_ON, entry[TUNE_ON]) != entry[TUNE_ON]:
            raise ConfigError(
                f"{label=} has tune_on={own[TUNE_ON]!r} and {entry[TUNE_ON]!r}; use one of them"
            )
    pairs = [x for x in zip(entries, configs, strict=True) if shared[x[0][LABEL]]]
    validated = {x[LABEL] for x, config in pairs if SPLIT in x["settings"] or _may_validate(config)}
    for label, own in shared.items():
        if own and label not in validated:
            name, value = next(iter(own.items()))
            raise ConfigError(
                f"{name}={value!r} needs validation data, but {label=} has none; add runs with "
                f"{SPLIT}"
            )
    return [entry | shared[entry[LABEL]] for entry in entries]


def _may_validate(config: ConfigDict) -> bool:
    """Returns whether a config's task or dataset may bring its own validation data."""
    if config.task.file:
        return True
    about = folder_datasets.about(config.data.name, data.root(config.data.data_dir))
    return folder_datasets.REPORTS_TEST in about
