"""Fingerprints of arrays and data sources, to detect changed data when a run resumes."""

import contextlib
import hashlib
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec.data import indexed, streams
from jaxdec.data.normalize import columns, leading_sizes

Digest = str | list[float]
Description = dict[str, Any]

_CHUNK = 2**16  # entries that are read at a time
# How many examples are compared of a source that is not in memory. The number falls for large
# examples, which take long to read.
_ROWS, _FEWEST_ROWS, _ROWS_BYTES = 64, 16, 2**26
_ROUNDING = 5e-6  # float32 arrays computed by other hardware or libraries differ by less


def digest(x: np.ndarray) -> Digest:
    """Returns a fingerprint of an array, for detecting changed data.

    An integer array gets a SHA-256 hash. A floating-point array is summarized by a norm and two
    random projections. Unlike a hash, these numbers can be compared with a tolerance, so rounding
    errors do not count as a change.
    """
    x = indexed.sample_rows(x)
    rows = max(1, _CHUNK // max(1, x[:1].size))
    chunks = (x[i : i + rows].ravel() for i in range(0, len(x), rows))
    if not jnp.issubdtype(x.dtype, jnp.inexact):
        hashed = hashlib.sha256()
        for chunk in chunks:
            hashed.update((chunk if chunk.itemsize == 1 else chunk.astype("<i8")).tobytes())
        return hashed.hexdigest()
    rng = np.random.RandomState(0)  # its stream is the same in all NumPy versions
    directions = rng.uniform(-2, 2, (2, x[:rows].size))
    squares, projections = 0.0, np.zeros(2)
    for chunk in chunks:
        real = chunk.real + np.pi * chunk.imag if np.iscomplexobj(chunk) else chunk
        values = np.nan_to_num(real.astype(float), copy=False, nan=0.3, posinf=0.7, neginf=-0.7)
        values = np.arcsinh(values)  # so that a few huge entries do not hide the others
        # A matrix product would wake the threads of BLAS, which then spin.
        squares += np.einsum("i,i", values, values)
        weights = rng.uniform(0.5, 1.5, 2)
        projections += weights * np.einsum("ki,i", directions[:, : len(values)], values)
    return [float(np.sqrt(squares)), *projections.tolist()]


def same_digest(before: Digest, now: Digest) -> bool:
    """Returns whether two digests are those of the same array, up to rounding.

    >>> x = np.linspace(0, 1, 100)
    >>> same_digest(digest(x), digest(x.astype("float32"))), same_digest(digest(x), digest(x[::-1]))
    (True, False)
    """
    if isinstance(before, str) or isinstance(now, str):
        return before == now
    return np.allclose(before, now, rtol=0, atol=_ROUNDING * before[0])


def describe(
    source: Any, memo: dict[Any, Any] | None = None, *, is_cut: bool = False
) -> Description:
    """Summarizes a data source, so that a resumed run can detect changes to the data.

    The summary holds the source's length, the shapes of an example, and a fingerprint of the values
    in each column that is not random. A loader has such fingerprints only if it exposes its
    `dataset`. Otherwise "batches" is a hash of its first batch, or of all in a list. That also
    changes with shuffling and augmentation.

    Args:
      source: a dataset split with random access, a `Stream` of batches, a list of batches, or None.
      memo: keeps the digests of arrays, for later calls with equal ones.
      is_cut: whether a list may hold only the first batches of its loader.
    """
    if not source:
        return {"length": 0, "shapes": {}, "digests": {}}
    if isinstance(source, list):
        length = None if is_cut else sum(len(jax.tree.leaves(batch)[0]) for batch in source)
        found: Description = {"length": length, "digests": {}, "batches": _of_examples(source)}
        return found | {"shapes": _shapes(source[0]), "varies_in_shape": True}
    if isinstance(source, streams.Stream):
        of_dataset = _of_dataset(source)
        batches = "those of its dataset" if of_dataset else _of_examples([source.first])
        found = {"length": indexed.known_length(source.source), "digests": of_dataset}
        return found | {
            "batches": batches,
            "shapes": _shapes(source.first),
            "varies_in_shape": True,
        }
    return {
        "length": len(source),
        "shapes": _shapes(_first(source)),
        "digests": _digests(source, memo),
        "varies_in_shape": getattr(source, "varies_in_shape", False),
    }


def pool_summaries(parts: Sequence[Description], *, in_order: bool) -> Description:
    """Joins the summaries of several sources, whose own digests could reveal their few examples.

    With `in_order`, the result also depends on the order of the sources.
    """
    if not (filled := [part for part in parts if part["shapes"]]):
        return describe(None)
    names = [k for k in filled[0]["digests"] if all(k in part["digests"] for part in filled)]
    lengths = [part["length"] for part in filled]
    batches = [part["batches"] for part in filled if "batches" in part]
    return filled[0] | {
        "length": None if None in lengths else sum(lengths),
        "digests": {
            k: join_digests([x["digests"][k] for x in filled], in_order=in_order) for k in names
        },
        "batches": join_digests(batches, in_order=in_order) if batches else None,
    }


def join_digests(parts: Sequence[Digest], *, in_order: bool) -> Digest:
    """Returns one digest for several. With `in_order`, it also depends on their order."""
    if hashes := [x for x in parts if isinstance(x, str)]:
        return hashlib.sha256("".join(hashes if in_order else sorted(hashes)).encode()).hexdigest()
    numbers = np.array(parts)
    weights = np.random.RandomState(0).uniform(0.5, 1.5, (len(parts), 2)) if in_order else 1
    return [float(np.linalg.norm(numbers[:, 0])), *(weights * numbers[:, 1:]).sum(0).tolist()]


def changes(name: str, before: Description, now: Description) -> list[str]:
    """Lists how a data source has changed, as phrases for an error message.

    `before` and `now` are its earlier and current summaries from `describe`. `name` is what the
    phrases call the source.
    """
    old, new = before["shapes"], now["shapes"]
    if old.keys() != new.keys():
        return [f"{name} (columns {', '.join(old) or 'none'}, now {', '.join(new) or 'none'})"]
    if None not in (before["length"], now["length"]) and before["length"] != now["length"]:
        return [f"{name} (length {before['length']}, now {now['length']})"]
    if old != new and not now.get("varies_in_shape"):
        return [
            f"{name}{c} (example shape {old[c]}, now {new[c]})" for c in old if old[c] != new[c]
        ]
    return [
        f"{name}{column} (its values)"
        for column, found in now["digests"].items()
        if not same_digest(before["digests"].get(column, found), found)
    ]


def _digests(source: Any, memo: dict[Any, Any] | None) -> dict[str, Digest]:
    """Returns a digest of each column whose values can be compared between runs.

    A source that is not in memory may augment its examples at random. Some of them are therefore
    read twice, and the columns that differ are left out.
    """
    if isinstance(source, indexed.ArraySource):
        return {name: _cached_digest(x, memo) for name, x in columns(source.tree).items()}
    size = sum(x.nbytes for x in jax.tree.leaves(_first(source)))
    if isinstance(source, indexed.Indexed) and type(source.source) is list:
        stride = 1 + size * len(source) // indexed.SCANNED_BYTES
        return _of_columns(source.take(np.arange(0, len(source), stride)))
    rows = int(np.clip(_ROWS_BYTES // max(size, 1), _FEWEST_ROWS, _ROWS))
    first, second = (_of_spaced_examples(source, rows) for _ in range(2))
    return {name: x for name, x in first.items() if x == second[name]}


def _of_dataset(loader: streams.Stream) -> dict[str, Digest]:
    """Returns the digests of a loader's `dataset`, if its examples have the batches' columns."""
    # Only the loader needs to know how to read that object. Without digests, its batches count.
    with contextlib.suppress(Exception):
        # A copy is read, so that the loader's workers inherit no open file.
        dataset = indexed.Indexed(loader.source.dataset, "dataset", has_workers=True)  # type: ignore[attr-defined]
        if _shapes(_first(dataset)).keys() == _shapes(loader.first).keys():
            return _digests(dataset, None)
    return {}


def _of_examples(batches: Sequence[Any]) -> str:
    """Hashes the examples in some batches, whatever their order."""
    hashes = []
    for batch in batches:
        arrays = jax.tree.leaves(batch)
        has_rows = len(leading_sizes(batch)) == 1  # Unlike a graph with its nodes and edges.
        for row in zip(*arrays, strict=True) if has_rows else [arrays]:
            hashes.append(hashlib.sha256(b"".join(x.tobytes() for x in row)).digest())
    return hashlib.sha256(b"".join(sorted(hashes))).hexdigest()


def _cached_digest(x: np.ndarray, memo: dict[Any, Any] | None) -> Digest:
    """Like `digest`. Hashing an array is ten times faster than projecting it."""
    if memo is None:
        return digest(x)
    key = x.shape, x.dtype, hashlib.sha256(indexed.sample_rows(x).tobytes()).digest()
    if key not in memo:
        memo[key] = digest(x)
    return memo[key]


def _of_spaced_examples(source: Any, count: int) -> dict[str, Digest]:
    """Digests `count` examples, which are read one by one because their shapes may differ."""
    indices = np.linspace(0, len(source) - 1, count).astype(int)
    examples = [source.take(index) for index in indices[:, None]]
    return _of_columns(jax.tree.map(lambda *x: np.concatenate(x, axis=None), *examples))


def _of_columns(batch: Any) -> dict[str, Digest]:
    return {name: digest(x) for name, x in columns(batch).items()}


def _shapes(batch: Any) -> dict[str, list[int]]:
    return {name: list(x.shape[1:]) for name, x in columns(batch).items()}


def _first(source: Any) -> Any:
    return source.take(np.zeros(1, int))
