"""Reads token ids from nanoGPT's raw binary files, llm.c's or LitGPT's shards, or .npy files."""

import codecs
import dataclasses
import json
import pathlib
import re
import shlex
import struct
from collections.abc import Sequence

import numpy as np

from jaxdec.data import open_files, prepared, split_names
from jaxdec.data.dataset import Dataset
from jaxdec.data.text.tokens import TokenShards, Windows
from jaxdec.errors import DataError, first_few
from jaxdec.files import folders
from jaxdec.topology import array_files

NAME = "tokens"
NEEDS = (
    "data.folder of train.bin and test.bin (or val.bin), or shards of them, with token ids, which "
    "`jaxdec data prepare tokens` writes"
)
RECORD = "tokens.metadata.json"
_RAW = np.dtype("<u2")  # the type of a file without a header, if the vocabulary fits
_HEAD = 2**16  # bytes from which the format of a file is recognized
_SHORTEST_TEXT = 16  # bytes; a few ids can look like letters by chance
_PLAUSIBLE_IDS = 2**20  # tokenizers have fewer ids than this
# An llm.c header is 256 int32 values: a magic number (GPT-2 or Llama 3), a version, the id count.
_LLMC_MAGIC, _LLMC_HEADER_BYTES = (20240520, 20240801), 1024
# LitGPT's header holds a magic word, a version, the code of a type, and the id count.
_LITGPT_MAGIC, _LITGPT_HEADER = b"LITPKDS", struct.Struct("<7sQBQ")
_LITGPT_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
_OTHER_FORMATS = {
    rb"\x1f\x8b\x08|\x28\xb5\x2f\xfd|\xfd7zXZ|BZh\d1AY": "an archive (gzip, zstd, xz or bzip2)",
    rb"PK\x03\x04": "an archive (zip, as torch.save and numpy.savez write)",
    rb"PAR1": "a Parquet file",
    rb"ARROW1|\xff{4}..\0\0\x10\0\0\0": "an Arrow file",
    rb"\x89HDF": "an HDF5 file",
    rb"MMIDIDX": "an index of Megatron",
    rb'...\0{5}\{"[ -~]{4}': "a safetensors file",
    rb"\x80[\x04\x05]\x95...\0{5}|\x80\x02\x8a\x0a": "a pickle",
}
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0e-\x1a]")
_SHARD = r"(.*[-_.])?{}[-_.]?\d*(-of-\d+)?"  # the name of a split's file, without its suffix
_TOKEN_FILE = re.compile(r"(?i).*\.(bin|np[yz])(\.(gz|xz|bz2|zstd?|zip))?")
_SPLITS = ("train",), ("test", "val", "valid", "validation")
_CHUNK = 2**26  # tokens that are checked at a time


@dataclasses.dataclass(frozen=True)
class TokenMetadata:
    """What `jaxdec data prepare tokens` records beside its token files."""

    tokenizer: str
    vocabulary: int
    dtype: str
    tokens: dict[str, int]  # The length of each split.
    digest: str  # Of the tokenizer, and the names, sizes and times of the source files.
    begin: Sequence[int] = ()  # The ids before each document.
    end: Sequence[int] = ()  # Those after it.
    # The tokenizer as it was used, in the format of tokenizer.json. A trained model needs it even
    # if its name is a path on another machine.
    definition: str | None = dataclasses.field(default=None, repr=False)
    contents: str | None = None  # Like `digest`, with the files' checksums instead of their times.

    def size(self, split: str) -> int:
        """Returns the bytes of a split."""
        return self.tokens[split] * np.dtype(self.dtype).itemsize

    def check_sizes(self, folder: pathlib.Path) -> None:
        """Raises a `DataError` unless the files in `folder` have the recorded sizes."""
        for split in self.tokens:
            path = folder / f"{split}.bin"
            if not path.is_file() or path.stat().st_size != self.size(split):
                raise DataError(
                    f"{path} does not have the {self.size(split):,} bytes that {RECORD} records; "
                    "copy or prepare it again, or if you have replaced it, run: "
                    f"rm {shlex.quote(str(folder / RECORD))}"
                )


def read_record(folder: pathlib.Path) -> TokenMetadata | None:
    """Returns the record in a folder, or None if another program wrote its token files."""
    try:
        fields = json.loads((folder / RECORD).read_bytes())
        known = {field.name for field in dataclasses.fields(TokenMetadata)}
        return TokenMetadata(**{name: fields[name] for name in fields if name in known})
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (KeyError, TypeError, ValueError) as error:
        raise DataError(
            f"{folder / RECORD} is damaged ({error!r}); remove it, and set data.vocabulary"
        ) from error


def vocabulary_of(data_dir: pathlib.Path, folder: str, vocabulary: int | None = None) -> int:
    """Returns the number of token ids, from the folder's record or else from `vocabulary`.

    Raises:
      DataError: The two differ, or there is neither.
    """
    path = location(data_dir, folder)
    if (record := read_record(path)) is None:
        if vocabulary is None:
            raise DataError(
                f"data.vocabulary is not set, and {path} has no record of it; set it, or write "
                "that folder with `jaxdec data prepare tokens`"
            )
        return vocabulary
    if vocabulary not in (None, record.vocabulary):
        raise DataError(
            f"data.vocabulary={vocabulary}, but {path} was made with the tokenizer "
            f"{record.tokenizer}, which has {record.vocabulary:,} ids; set "
            f"data.vocabulary={record.vocabulary}, or prepare the text with another tokenizer"
        )
    return record.vocabulary


def load(
    data_dir: pathlib.Path, folder: str, vocabulary: int | None = None, context: int = 1024
) -> Dataset:
    """Memory-maps token files as a dataset for next-token prediction.

    In a folder without a record, each file is scanned once to check that its ids are in the
    vocabulary, which takes seconds for gigabytes. Non-IID partitioning splits the sequences by
    file, and no sequence spans two files.

    Args:
      data_dir: the folder of prepared datasets.
      folder: the folder with the token files; relative to `data_dir`, or absolute.
      vocabulary: the number of token ids; by default, the one that the folder records.
      context: the sequence length in tokens.

    Raises:
      DataError: a file is missing, too short, truncated, in an unknown format, would be left out,
        or has ids that do not fit the vocabulary.
    """
    if context < 1:
        raise DataError(f"data.context={context} must be at least 1")
    vocabulary = vocabulary_of(data_dir, folder, vocabulary)
    if not 1 <= vocabulary <= 2**31:
        raise DataError(f"data.vocabulary={vocabulary} must be between 1 and 2**31")
    if record := read_record(location(data_dir, folder)):
        record.check_sizes(location(data_dir, folder))

    def read(path: pathlib.Path) -> np.ndarray:
        return np.memmap(path, record.dtype, mode="r") if record else _read(path, vocabulary)

    splits = _splits(data_dir, folder)
    report = _unread(*splits)
    open_files.allow(sum(map(len, splits)))  # Each memory map keeps its file open.
    try:
        train, test = (_windows(x, list(map(read, x)), context) for x in splits)
    except OSError as error:
        raise prepared.damaged_error(NAME, location(data_dir, folder), data_dir, error) from error
    train.report = report
    return Dataset(train, test, input_shape=(context,), classes=vocabulary)


def files(data_dir: pathlib.Path, folder: str) -> tuple[pathlib.Path, ...]:
    """Returns the paths of the training token files, followed by those of the test token files.

    If a split has no files, the result contains the path at which one was expected.
    """
    train, test = _splits(data_dir, folder)
    return (*train, *test)


def location(data_dir: pathlib.Path, folder: str) -> pathlib.Path:
    """Returns the path of a folder that is relative to `data_dir`, or absolute."""
    return prepared.root(data_dir) / pathlib.Path(folder).expanduser()


def _splits(data_dir: pathlib.Path, folder: str) -> list[list[pathlib.Path]]:
    train, test = (_split(location(data_dir, folder), *names) for names in _SPLITS)
    uses = dict.fromkeys(train, "training data") | dict.fromkeys(test, "held-out data")
    further = folders.repeats(uses)
    return [[path for path in each if path not in further] for each in (train, test)]


def _split(folder: pathlib.Path, *names: str) -> list[pathlib.Path]:
    """Returns the token files of one dataset split. `names` lists the split's possible names.

    A split called NAME is stored as NAME.bin, or in shards such as fineweb_NAME_000001.bin. If no
    file matches, the result holds the path NAME.bin for the first of `names`, so that the caller
    can report that file as missing.
    """
    paths = sorted(folder.glob("[!.]*"))
    for pattern in (r"{}\.bin", _SHARD + r"\.bin", _SHARD + r"\.npy"):
        for name in names:
            if found := [path for path in paths if re.fullmatch(pattern.format(name), path.name)]:
                return found
    return [folder / f"{names[0]}.bin"]


def _unread(train: list[pathlib.Path], test: list[pathlib.Path]) -> str:
    """Returns a line that names the token files and subfolders that are not read.

    Raises:
      DataError: Another token file has the name of a split that is read.
    """
    read = {split_names.parse_name(x[0].name).split: x[0] for x in (test, train) if x[0].exists()}
    others, used = [], set(map(folders.identity, (*train, *test)))
    for path in sorted(set(train[0].parent.glob("[!.]*")) - {*train, *test}):
        is_tokens = _TOKEN_FILE.fullmatch(path.name)
        split = split_names.parse_name(path.name).split if is_tokens else None
        if split in read and folders.identity(path) not in used:
            raise DataError(
                f"{path} would be left out, because {read[split].name} is read instead; move it "
                f"away, or number all files of that split and give them one suffix: {split}_0.bin"
            )
        others += [path.name] if is_tokens or path.is_dir() else []
    listed = first_few(others, 3)
    return f"{test[0].name} is scored, and these are not read: {listed}" if others else ""


def _windows(paths: list[pathlib.Path], arrays: list[np.ndarray], context: int) -> Windows:
    if max(map(len, arrays)) <= context:
        raise DataError(
            f"{paths[0]} has {len(arrays[0]):,} tokens, but one example needs data.context + 1 = "
            f"{context + 1} tokens; reduce data.context"
        )
    shards = TokenShards(arrays)
    return Windows(shards, shards.ends, context)


def _read(path: pathlib.Path, vocabulary: int) -> np.ndarray:
    """Memory-maps the token ids in a file of any supported format."""
    if not path.is_file():
        raise DataError(f"data.name={NAME!r}: {path} does not exist; this dataset needs {NEEDS}")
    with open(path, "rb") as file:
        head = file.read(_HEAD)
    if not head:
        return np.empty(0, _RAW)
    if array_files.is_npy(path):
        tokens = _read_npy(path)
    elif int.from_bytes(head[:4], "little") in _LLMC_MAGIC:
        tokens = _llmc(path, count=int.from_bytes(head[8:12], "little"))
    elif head.startswith(_LITGPT_MAGIC):
        tokens = _litgpt(path, head)
    elif other := _other_format(path, head):
        raise DataError(f"{path} is {other}; extract the ids, and use numpy.save")
    elif len(head) >= _SHORTEST_TEXT and _is_text(head):
        raise DataError(
            f"{path} holds text, not binary token ids; tokenize it with `jaxdec data prepare "
            "tokens`, or make a byte-level dataset with `jaxdec data prepare stdlib`"
        )
    else:
        tokens = _raw(path) if vocabulary <= 2**16 else _raw_wide(path, vocabulary)
    if vocabulary > 256**tokens.itemsize:
        raise DataError(
            f"{path} holds {tokens.dtype} ids, which wrap around in data.vocabulary={vocabulary}; "
            "write the tokenizer's ids as uint32, or set a smaller data.vocabulary"
        )
    if tokens.dtype != _RAW or vocabulary < 2**16:
        _check_ids(path, tokens, vocabulary)
    return tokens


def _other_format(path: pathlib.Path, head: bytes) -> str | None:
    """Returns the name of a known format whose header would otherwise be read as ids."""
    # Such a chunk begins with the number of its items, and the offsets of their starts and its end.
    count, start = (int.from_bytes(head[i : i + 4], "little") for i in (0, 4))
    is_chunk = start == 4 * (count + 2) < (size := path.stat().st_size)
    if is_chunk and np.fromfile(path, "<u4", 1, offset=start - 4).item() == size:
        return "a chunk of LitData"
    return next((name for mark, name in _OTHER_FORMATS.items() if re.match(mark, head, re.S)), None)


def _is_text(head: bytes) -> bool:
    """Returns whether the first bytes of a file look like text rather than binary token ids.

    Text has almost no control characters, whereas about 9% of the bytes of random ids decode to
    control characters.
    """
    is_utf16 = head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    decoded = head.decode("utf-16" if is_utf16 else "latin-1", errors="replace")
    return len(_CONTROL_CHARACTER.findall(decoded)) < len(decoded) / 1000


def _llmc(path: pathlib.Path, count: int) -> np.ndarray:
    size = path.stat().st_size - _LLMC_HEADER_BYTES
    if count > 0 and size in (2 * count, 4 * count):
        return np.memmap(path, f"<u{size // count}", mode="r", offset=_LLMC_HEADER_BYTES)
    raise _size_error(path, "an llm.c", count, size)


def _litgpt(path: pathlib.Path, head: bytes) -> np.ndarray:
    offset = _LITGPT_HEADER.size
    _, version, code, count = _LITGPT_HEADER.unpack_from(head.ljust(offset, b"\0"))
    if version != 1 or code not in _LITGPT_TYPES:
        raise DataError(
            f"{path} has a LitGPT header of version {version} with the type {code}, but only "
            "integers in version 1 are read; extract the ids, and use numpy.save"
        )
    dtype, size = np.dtype(_LITGPT_TYPES[code]), path.stat().st_size - offset
    if count > 0 and size == count * dtype.itemsize:
        return np.memmap(path, dtype, mode="r", offset=offset)
    raise _size_error(path, "a LitGPT", count, size)


def _size_error(path: pathlib.Path, kind: str, count: int, size: int) -> DataError:
    return DataError(
        f"{path} has {kind} header for {count:,} tokens, followed by {max(size, 0):,} bytes; "
        "the header and the data size disagree, so copy or write the file again"
    )


def _raw_wide(path: pathlib.Path, vocabulary: int) -> np.ndarray:
    """Memory-maps a headerless file of token ids that are 8 or 4 bytes wide.

    The width is detected by trying 8 bytes first: 4-byte ids give implausibly large values when
    they are read as 8-byte ids.
    """
    for width in (8, 4):
        if path.stat().st_size % width == 0:
            tokens = np.memmap(path, f"<u{width}", mode="r")
            if tokens[:_CHUNK].max() < max(vocabulary, _PLAUSIBLE_IDS):
                return tokens
    raise DataError(
        f"{path} does not hold little-endian ids of 4 or 8 bytes, and 2-byte ids are too small for "
        f"data.vocabulary={vocabulary}; write the ids as uint32"
    )


def _read_npy(path: pathlib.Path) -> np.ndarray:
    """Memory-maps the token ids in a .npy file."""
    try:
        tokens = np.load(path, mmap_mode="r")
    except ValueError as error:
        raise DataError(f"{path} is not a complete .npy file ({error}); write it again") from error
    if tokens.ndim != 1 or tokens.dtype.kind not in "iu":
        raise DataError(
            f"{path} holds {tokens.dtype} of shape {tokens.shape}; write integers of shape [tokens]"
        )
    return tokens


def _raw(path: pathlib.Path) -> np.ndarray:
    """Memory-maps the uint16 token ids in a file without a header."""
    size = path.stat().st_size
    if size % 2:
        raise DataError(
            f"{path} has {size:,} bytes, an odd number, so it does not hold whole uint16 ids; "
            "copy or write it again"
        )
    tokens = np.memmap(path, _RAW, mode="r")
    chunks = range(0, size // 2, _CHUNK)
    even, odd = (
        any(tokens[begin + first : begin + _CHUNK : 2].any() for begin in chunks)
        for first in (0, 1)
    )
    if even != odd:
        raise DataError(
            f"{path} appears to hold ids of 4 or 8 bytes, since every second uint16 is 0; write "
            "the ids as uint16, or use numpy.save, which records their type"
        )
    low, high = (tokens[first:_HEAD:2].max(initial=0) for first in (0, 1))
    if high < _PLAUSIBLE_IDS >> 16 and low >= 2**15:
        raise DataError(
            f"{path} appears to hold ids wider than 16 bits; set data.vocabulary to the "
            "tokenizer's vocabulary size, or write the ids with numpy.save, which records "
            "their type"
        )
    return tokens


def _check_ids(path: pathlib.Path, tokens: np.ndarray, vocabulary: int) -> None:
    lowest = highest = 0
    for begin in range(0, len(tokens), _CHUNK):  # a single pass, since the file may be large
        part = tokens[begin : begin + _CHUNK]
        highest = max(highest, int(part.max()))
        if tokens.dtype.kind == "i":
            lowest = min(lowest, int(part.min()))
    if lowest < 0:
        raise DataError(f"{path} has the token id {lowest}; token ids must not be negative")
    if highest >= vocabulary:
        other = "; if the ids are not little-endian uint16, write them with numpy.save"
        raise DataError(
            f"{path} has the token id {highest}, but data.vocabulary={vocabulary}; set it to at "
            f"least {highest + 1}, or tokenize the text with a smaller vocabulary"
            + other
            * (tokens.dtype == _RAW)
        )
