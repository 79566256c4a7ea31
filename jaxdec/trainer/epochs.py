"""Converts a number of epochs to a number of steps."""

import json
import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
from ml_collections import ConfigDict

from jaxdec import nodes, storage
from jaxdec.config import elastic, factories
from jaxdec.config.settings import resolve
from jaxdec.data.dataset import last_share
from jaxdec.data.indexed import examples, known_length
from jaxdec.data.normalize import Normalizer
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.data.shards import Shards
from jaxdec.data.sources import EachNode
from jaxdec.distributed import engine_table
from jaxdec.distributed.placement import Placement
from jaxdec.errors import CheckpointError, ConfigError, warn
from jaxdec.run.processes import Processes
from jaxdec.workdir import stored, workdir
from jaxdec.workdir.base_model import with_pinned_revision


class Rows(NamedTuple):
    """The number of examples in `train`, without and with those of `data.validation_split`."""

    trained: float
    given: float


def count_rows(epochs: float, train: Any, config: ConfigDict, processes: Processes) -> Rows:
    """Counts the training examples of a run. An iterator's batches count as full ones.

    All processes must call this function. With `jaxdec.each_node`, each process loads only the data
    of its own nodes, so the processes communicate to add up their counts.
    """
    share = config.data.validation_split

    def count(source: Any, *, of_node: bool) -> Rows:
        if (indexed := examples(source, "train", Normalizer(lambda _: None))) is not None:
            return _rows(len(indexed), share, of_node=of_node)
        if (batches := known_length(source)) is None:
            raise ConfigError(
                f"epochs={epochs} needs the length of train, but this training data has no len(); "
                "pass steps instead of epochs"
            )
        return _rows(batches * config.batch_size / (fitted.nodes if of_node else 1))

    # Resizing an elastic run must not change its steps, so they count the given batches.
    fitted = elastic.resize_to_job(config, processes)
    if isinstance(train, EachNode):
        if engine_table.row(config.engine).uses_hub:
            raise ConfigError(
                f"epochs={epochs} needs the size of all nodes' data, which a peer with "
                "train=each_node(...) does not know; pass steps instead of epochs"
            )
        own = {i: count(train.load(i), of_node=True) for i in _own_nodes(fitted, processes)}
        reports = processes.gather(json.dumps(own))
        sizes = {i: size for report in reports for i, size in json.loads(report).items()}
        return Rows(*processes.on_first(lambda: _total(sizes.values()), ConfigError))
    if isinstance(train, Shards):
        lengths, n = list(map(len, train.rows.values())), config.nodes
        return _total(_rows(sum(lengths[i::n]), share, of_node=True) for i in range(n))
    return count(train, of_node=False)


def _rows(count: Any, share: float | None = None, *, of_node: bool = False) -> Rows:
    """Divides `count` examples as `UserData` does, where a node with too few keeps all."""
    if share is None or (of_node and 0 <= share * count < 1):
        return Rows(count, count)
    return Rows(last_share(count, share), count)


def _total(parts: Iterable[Sequence[float]]) -> Rows:
    return Rows(*map(sum, zip(*parts, strict=True)))


def batches_in(rows: float, batch_size: int) -> int:
    """Returns the number of steps that train on `rows` examples, rounded up."""
    return math.ceil(round(rows / max(batch_size, 1), 9))


def steps_of_config(text: str, config: ConfigDict, folder: storage.Path | None) -> int:
    """Like `steps_for`, for the text of a flag and the built-in dataset of a run in `folder`.

    Raises:
      ConfigError: `text` is no positive number, or the config's data has no such count.
    """
    try:
        epochs = float(text)
    except ValueError:
        epochs = math.nan
    if not 0 < epochs < math.inf:
        raise ConfigError(f"--config.epochs={text} must be a positive number")
    if config.task.file:
        raise ConfigError(
            f"--config.epochs={text} needs a built-in dataset; pass --config.steps instead"
        )
    dataset = factories.make_dataset(with_pinned_revision(config, folder))
    if isinstance(dataset, PairsDataset):  # Its batch size counts tokens.
        batches = resolve(config).batches(dataset, factories.make_partition(config, dataset))
        return math.ceil(epochs * batches.steps_per_epoch)
    return steps_for(epochs, len(dataset.train), config.batch_size, config.restore)


def steps_for(epochs: float, examples: float, batch_size: int, restore: str | None) -> int:
    """Counts all steps at `batch_size`, and warns if the restored ones had another size."""
    steps = batches_in(epochs * examples, batch_size)
    start, used = (0, 0) if restore is None else _progress(restore)
    needed = start + batches_in(epochs * examples - used, batch_size)
    if examples and needed != steps:
        passes = (used + max(steps - start, 0) * batch_size) / examples
        warn(
            f"epochs={epochs:g} ends after {passes:.3g} passes over the data, because "
            f"restore={restore} took steps with another batch_size than {batch_size}; pass "
            f"{f'steps={needed}' if needed > start else 'steps'} instead of epochs"
        )
    return steps


def _progress(restore: str) -> tuple[int, int]:
    """Returns the steps of a checkpoint, and the number of rows that they trained on."""
    try:
        folder, step = workdir.split_path(storage.path(restore))
        saved = stored.latest(folder, step=step)
        position = saved.log().get("data") or {}  # See `data_order.DataPosition`.
        size = position.get("batch_size") or workdir.read_config(folder, restore)["batch_size"]
    except (ConfigError, CheckpointError):  # A run reports this later, if it needs its source.
        return 0, 0
    skipped = position.get("skipped", 0) * size
    rows = sum(position.get("rows", ())) or saved.step * size + skipped
    # Without named ranges, "skipped" only converts an iterator's position to another batch size.
    return saved.step, rows if position.get("named") == [] else rows - skipped


def _own_nodes(config: ConfigDict, processes: Processes) -> Sequence[int]:
    if processes.node is not None:
        return [processes.node]
    if processes.count == 1:
        return range(config.nodes)
    if config.nodes % jax.device_count() == 0:  # A device may hold several nodes.
        return Placement(config.nodes, nodes.make_mesh(jax.device_count())).own
    with factories.as_config_error():
        return Placement(
            config.nodes, nodes.make_mesh(**factories.mesh_sizes(config), devices=None)
        ).own
