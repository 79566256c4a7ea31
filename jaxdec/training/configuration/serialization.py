"""Saved configs: those of any version of jaxdec, as this one means them.

A run's config.json has every field of its config, and the record "jaxdec" beside them:

    {"mode": "train", "seed": 0, ...,
     "jaxdec": {"format": 2, "own_fields": ["epochs"], "files": {"topology.matrices": "3f…"}}}

"own_fields" are those that its author added; "files" has a digest of what each field names.
Format 1 has no such record. Fields may come without a new format: a run that lacks one did what
`BEFORE` says, or else what the default does.
"""

import json
from typing import Any

from flax.traverse_util import flatten_dict, unflatten_dict
from ml_collections import ConfigDict

from jaxdec.training.configuration import file_digests
from jaxdec.training.configuration.defaults import default_config
from jaxdec.training.tasks import task

FORMAT = 2
RECORD = "jaxdec"
Fields = dict[str, Any]

# What runs did before a field was there, by its name ("topology.lazy"), where that is not what the
# field's default means.
BEFORE: Fields = {}

# The fields of format 1, by their group.
_FORMAT_1 = {
    "": """mode seed nodes steps batch_size accumulate engine lift wire_dtype wire_compression
        allow_unstable max_executables model_parallel compiler_options label_smoothing log_every
        eval_every eval_batch eval_examples recalibrate_batches checkpoint_every restore
        restore_rule profile_steps watchdog_seconds wandb""",
    "mesh": "node local data model",
    "asynchronous": "mode schedule slow_factor",
    "clock": """method preset timing_only seconds spread measured pause_probability pause_seconds
        latency bandwidth workers_per_host slow_link traffic_share traffic_seconds model_bytes""",
    "topology": """name lazy mean_every symmetric local outer rows k period bipartite probability
        seed matrices""",
    "algorithm": """name learning_rate weight_decay decay clip_norm order momentum mu nesterov lars
        slow_momentum slow_learning_rate window b1 b2 eps consensus_rate compressor keep
        optimizer""",
    "schedule": "name warmup_steps end boundaries",
    "data": "name data_dir partition alpha context folder vocabulary augment",
    "model": """name hidden channels dense kernel width depth width_factor depth_factor count
        small_input zero_scale layers heads mlp style vocabulary_multiple dropout remat dtype""",
}
FORMAT_1 = frozenset(
    f"{group}.{name}".lstrip(".") for group, names in _FORMAT_1.items() for name in names.split()
)


def to_json(config: ConfigDict) -> Fields:
    """What a run saves of its config.

    Raises:
      OSError: a file that it names cannot be read.
    """
    fields = json.loads(config.to_json())
    own = sorted(_flat(fields).keys() - _before().keys())
    files = file_digests.digests(fields)
    return fields | {RECORD: {"format": FORMAT, "own_fields": own, "files": files}}


def changed_files(saved: Fields, config: ConfigDict) -> list[str]:
    """The fields that name files with another content than when the run began.

    Raises:
      OSError: one cannot be read.
    """
    before = saved.get(RECORD, {}).get("files", {})
    now = file_digests.digests(json.loads(config.to_json())) if before else {}
    return [field for field, digest in before.items() if now.get(field, digest) != digest]


def read(saved: Fields) -> Fields:
    """Every field of a saved config, of any format.

    >>> read({"nodes": 4, "topology": {"name": "ring"}})["topology"]["lazy"]
    False

    Raises:
      ValueError: a newer version wrote it, and this one cannot know what it means.
    """
    record = saved.get(RECORD, {"format": 1})
    if record["format"] > FORMAT:
        raise ValueError(
            f"its config has format {record['format']}, of a newer jaxdec; install that one"
        )
    before = _before()
    fields = _flat({name: value for name, value in saved.items() if name != RECORD})
    if record["format"] > 1:
        unknown = sorted(fields.keys() - before.keys() - set(record["own_fields"]))
        if unknown:
            raise ValueError(
                f"its config has {unknown[0]}={fields[unknown[0]]!r}, a field of a newer jaxdec; "
                "install that one"
            )
    return unflatten_dict(before | fields, sep=".")


def fields_of(config: ConfigDict) -> Fields:
    """Every field of a run's config, to compare with what `read` gives."""
    return unflatten_dict(_before() | _flat(json.loads(config.to_json())), sep=".")


def complete(config: ConfigDict) -> None:
    """Give a config, as its author wrote it, the fields that came later than format 1.

    Who builds one without `default_config`, from a copy of an earlier one, lacks them.
    """
    today = default_config()
    today.update_from_flattened_dict(BEFORE)
    with config.unlocked():
        for path in sorted(_before().keys() - FORMAT_1):
            group, _, name = path.rpartition(".")
            if group and group not in config:
                config[group] = ConfigDict()
            ours, theirs = (config[group], today[group]) if group else (config, today)
            if name not in ours:
                ours[name] = dict(theirs.items(preserve_field_references=True))[name]


def identity(config: ConfigDict) -> Fields:
    """The fields that tell a run from others, the same in every version.

    A field that came after format 1 counts where a run does what none did before it.
    """
    before = _before()
    fields = _flat(json.loads(config.to_json()))
    own = {name: fields.pop(f"task.{name}") for name in ("file", "source")}
    fields["task.file"] = task.label(own)
    return unflatten_dict(
        {
            name: value
            for name, value in fields.items()
            if name in FORMAT_1 or name not in before or value != before[name]
        },
        sep=".",
    )


def _before() -> Fields:
    """What each field of today is in a run that lacks it."""
    return _flat(json.loads(default_config().to_json())) | BEFORE


def _flat(fields: Fields) -> Fields:
    return flatten_dict(fields, keep_empty_nodes=True, sep=".")
