"""Reads TFDS datasets in ArrayRecord format without TensorFlow.

TFDS is slow to import, and most runs do not need it, so each function imports it.
"""

import functools
import importlib.util
import itertools
import pathlib
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from jaxdec.data import open_files, prepared
from jaxdec.data.progress import TaskProgress
from jaxdec.errors import DataError

# The subfolder of data_dir in which we prepare datasets of the TFDS catalog. TFDS would give any
# program whatever is in DATA_DIR/NAME, even a subset, or a format that `tfds.load` cannot read.
OURS = "jaxdec_tfds"
FORMAT = "array_record"
INFO = "dataset_info.json"
_READERS = 3  # Threads per call, which hide the latency of a disk. TFDS would start one per shard.
_CHUNK = 256  # Records that a pass over the split reads at a time.
_LOADED_CHUNK = 4096  # The same for a split that fits into memory.


def location(tfds_name: str, data_dir: pathlib.Path) -> pathlib.Path:
    """Returns the folder with a dataset's versions: ours if it has any, and otherwise TFDS's."""
    ours = data_dir.expanduser() / OURS / tfds_name
    return ours if _versions(ours) else data_dir.expanduser() / tfds_name


def newest(tfds_name: str, data_dir: pathlib.Path) -> pathlib.Path | None:
    """Returns the folder of the newest prepared version of a dataset, or None."""
    versions = _versions(location(tfds_name, data_dir))
    return versions[max(versions)] if versions else None


def usable(tfds_name: str, data_dir: pathlib.Path) -> pathlib.Path | None:
    """Like `newest`, but None if the dataset is not in ArrayRecord format."""
    folder = newest(tfds_name, data_dir)
    return (
        folder if folder and _has_array_records(builder_at(tfds_name, folder, data_dir)) else None
    )


def _has_array_records(builder: Any) -> bool:
    return any(each.value == FORMAT for each in builder.info.available_file_formats())


def _versions(folder: pathlib.Path) -> dict[tuple[int, ...], pathlib.Path]:
    return {
        tuple(map(int, path.parent.name.split("."))): path.parent
        for path in folder.glob(f"*/{INFO}")
        if re.fullmatch(r"\d+\.\d+\.\d+", path.parent.name)  # skips incomplete folders
    }


class Records:
    """Random access to a TFDS split. Records are dicts of numbers and undecoded bytes.

    This class parses the records itself, because TFDS's decoding takes ten times as long.

    Args:
      name: the dataset's name in configs, used in error messages.
      tfds_name: the dataset's name in TFDS.
      data_dir: the folder of prepared datasets.
      split: the split's name in TFDS.

    Attributes:
      place: names the dataset and the split in messages.

    Raises:
      DataError: the dataset is not prepared, is not in ArrayRecord format, or is damaged.
    """

    def __init__(self, name: str, tfds_name: str, data_dir: pathlib.Path, split: str):
        import tensorflow_datasets as tfds

        folder = newest(tfds_name, data_dir)
        if folder is None:
            raise prepared.missing_error(name, data_dir)
        self._damaged = functools.partial(prepared.damaged_error, name, folder, data_dir)
        self.place = f"the {split} split of {name}"
        builder = builder_at(name, folder, data_dir)
        info = builder.info
        if not _has_array_records(builder):
            stored = info.file_format.value if info.file_format else "tfrecord"
            raise DataError(
                f"data.name={name!r} is stored in {folder} in the format {stored}, which has no "
                f"random access; for a copy that has, run: {prepared.command(name, data_dir)}"
            )
        if split not in info.splits:
            raise self._damaged(f"it has no split {split}")
        self._source = builder.as_data_source(
            split, deserialize_method=tfds.decode.DeserializeMethod.RAW_BYTES, file_format=FORMAT
        )
        lengths = np.array(info.splits[split].shard_lengths)
        open_files.allow(len(lengths))  # The shards stay open.
        firsts = np.cumsum(lengths) - lengths
        self.take(firsts[lengths > 0])  # detects missing or truncated shards early

    def __len__(self) -> int:
        return len(self._source)

    def take(self, indices: Sequence[int] | np.ndarray) -> list[dict[str, Any]]:
        """Returns the records at `indices`."""
        from tensorflow_datasets.proto import tf_example_pb2

        def record(index: int) -> dict[str, Any]:
            try:
                return _parse_example(self._source[index], tf_example_pb2.Example)
            except Exception as error:  # RuntimeError of array_record, DecodeError of protobuf, ...
                raise ValueError(f"record {index} of {self.place}: {error}") from error

        def read(share: np.ndarray) -> list[dict[str, Any]]:
            return list(map(record, share.tolist()))

        try:
            with ThreadPoolExecutor(_READERS) as threads:
                shares = threads.map(read, np.array_split(np.asarray(indices, int), _READERS))
                return list(itertools.chain(*shares))
        except (MemoryError, RuntimeError, ValueError) as error:  # A thread may fail to start.
            raise self._damaged(error) from error

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Yields all records, faster than `take`. A thread reads one chunk ahead."""
        from tensorflow_datasets.proto import tf_example_pb2

        every = range(len(self))
        chunks = [every[first : first + _LOADED_CHUNK] for first in every[::_LOADED_CHUNK]]
        with ThreadPoolExecutor(1) as thread:
            reads = (thread.submit(self._source.__getitems__, chunk) for chunk in [*chunks, ()])
            for chunk, (read, _) in zip(chunks, itertools.pairwise(reads), strict=True):
                try:
                    found = [_parse_example(x, tf_example_pb2.Example) for x in read.result()]
                except Exception:  # `take` names the record that is damaged.
                    found = self.take(chunk)
                yield from found

    def column(self, key: str) -> list[Any]:
        """Returns one feature of all records."""
        values = []
        with TaskProgress(f"reading {self.place}").showing() as show:
            for first in range(0, len(self), _CHUNK):
                show(first / len(self))
                values += [x[key] for x in self.take(range(len(self))[first : first + _CHUNK])]
        return values


def _parse_example(record: bytes, example_type: Any) -> dict[str, Any]:
    """Returns the first value of each feature of a serialized tf.Example."""
    if not record:  # array_record returns this for a file that is truncated at its first block
        raise ValueError("a record is empty")
    features = example_type.FromString(record).features.feature
    return {
        key: values[0]
        for key, feature in features.items()
        if (kind := feature.WhichOneof("kind")) and (values := getattr(feature, kind).value)
    }


def info(name: str, tfds_name: str, data_dir: pathlib.Path) -> Any:
    """Returns the `DatasetInfo` of a prepared dataset."""
    folder = newest(tfds_name, data_dir)
    if folder is None:
        raise prepared.missing_error(name, data_dir)
    return builder_at(name, folder, data_dir).info


def builder_at(name: str, folder: pathlib.Path, data_dir: pathlib.Path) -> Any:
    """Returns TFDS's builder for the folder of a dataset's version."""
    import tensorflow_datasets as tfds

    try:
        return tfds.builder_from_directory(folder)
    except Exception as error:  # ParseError, DatasetInfoFileError, ...
        raise prepared.damaged_error(name, folder, data_dir, error) from error


def splits(
    name: str, tfds_name: str, data_dir: pathlib.Path, unit: str
) -> list[prepared.Split] | None:
    """Describes the prepared splits of a TFDS dataset, or returns None if it is not prepared.

    `name` and `tfds_name` are the dataset's names in jaxdec and in TFDS. `unit` is the word to
    print for its examples, such as "images".
    """
    folder = newest(tfds_name, data_dir)
    if folder is None or not _has_array_records(builder := builder_at(name, folder, data_dir)):
        return None
    return [
        prepared.Split(split, f"{info.num_examples:,} {unit}", info.num_bytes)
        for split, info in builder.info.splits.items()
    ]


def prepare(tfds_name: str, data_dir: pathlib.Path, manual_dir: pathlib.Path | None = None) -> None:
    """Downloads a dataset from the TFDS catalog and writes it in ArrayRecord format, if needed.

    `manual_dir` holds any source files that TFDS requires you to download yourself.

    Raises:
      DataError: TensorFlow, the network, or the files in `manual_dir` are unavailable.
    """
    data_dir = data_dir.expanduser()
    if usable(tfds_name, data_dir):
        return
    if importlib.util.find_spec("tensorflow") is None:
        raise DataError(
            f"{tfds_name} is prepared by TFDS, which needs TensorFlow; run: "
            "pip install 'jaxdec[tf]'"
        )
    import tensorflow_datasets as tfds

    download = tfds.download.DownloadConfig(manual_dir=manual_dir and manual_dir.expanduser())
    try:
        builder = tfds.builder(tfds_name, data_dir=data_dir / OURS, file_format=FORMAT)
        builder.download_and_prepare(download_dir=data_dir / "downloads", download_config=download)
    except Exception as error:  # TFDS raises many unrelated exception types
        reason = " ".join(str(error).split())
        raise DataError(f"TFDS could not prepare {tfds_name}: {reason}") from error
