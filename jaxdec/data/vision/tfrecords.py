"""Copies a TFDS dataset from TFRecords to ArrayRecords, which allow random access.

It needs no TensorFlow. Unlike Grain's reader, it verifies the checksums.
"""

import functools
import json
import pathlib
import shlex
import shutil
import struct
from collections.abc import Iterator
from typing import Any, BinaryIO

import google_crc32c

from jaxdec.data import prepared
from jaxdec.data.vision import record_writer, records
from jaxdec.errors import DataError

_CHECKSUM, _LENGTH = struct.Struct("<I"), struct.Struct("<Q")


def convert(name: str, original: pathlib.Path, data_dir: pathlib.Path) -> None:
    """Writes a copy of the dataset in the folder `original`, which is only read.

    Raises:
      DataError: A record is damaged, or the copy cannot be written.
    """
    builder = records.builder_at(name, original, data_dir)
    splits = builder.info.splits
    if (stored := builder.info.file_format) is not None and stored.value != "tfrecord":
        raise DataError(
            f"{original} has the format {stored.value}, but only TFRecords can be copied; for "
            "ArrayRecords, set data.data_dir to their data directory"
        )
    ours = data_dir / records.OURS
    try:
        with record_writer.new_version(ours / name / str(builder.version), ours) as partial:
            _copy_metadata(original, partial)
            for split, new in records.builder_at(name, partial, data_dir).info.splits.items():
                shards = zip(splits[split].filepaths, new.filepaths, new.shard_lengths, strict=True)
                list(record_writer.on_all_cores(_copy, list(shards), f"copying {split}"))
    except OSError as error:
        raise DataError(
            f"{original} cannot be copied ({error}); for another place, choose a --data_dir and "
            f"add --source={shlex.quote(str(original))}"
        ) from error


def _copy_metadata(original: pathlib.Path, folder: pathlib.Path) -> None:
    for path in (*original.glob("*.json"), *original.glob("*.txt")):
        shutil.copyfile(path, folder / path.name)
    info = json.loads((original / records.INFO).read_bytes())
    (folder / records.INFO).write_text(json.dumps(info | {"fileFormat": records.FORMAT}))
    prepared.note_source(folder, original)


def _copy(shard: tuple[Any, Any, int]) -> None:
    from array_record.python.array_record_module import ArrayRecordWriter

    source, target, count = shard
    writer = ArrayRecordWriter(str(target), "group_size:1")
    for record in _read(source, count):
        writer.write(record)
    writer.close()


def _read(path: Any, count: int) -> Iterator[bytes]:
    """Yields the first `count` records of a file. Each has a length, and then its bytes."""
    with open(path, "rb") as file:
        for index in range(count):
            verified = functools.partial(_read_verified, file, index)
            yield verified(*_LENGTH.unpack(verified(_LENGTH.size)))


def _read_verified(file: BinaryIO, index: int, size: int) -> bytes:
    """Reads some bytes of the record `index`, and compares the checksum that follows them."""
    content = file.read(size)
    crc = google_crc32c.value(content)
    masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) % 2**32
    if file.read(_CHECKSUM.size) != _CHECKSUM.pack(masked):
        raise DataError(
            f"record {index} of {file.name} is damaged or missing; restore that file, and repeat "
            "this command"
        )
    return content
