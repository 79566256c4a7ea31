"""Paths, reads and writes in folders that are local or in a Google Cloud Storage bucket.

Failed reads are retried, and I/O failures become one-line `CheckpointError`s.
"""

import contextlib
import contextvars
import errno
import fnmatch
import hashlib
import importlib.metadata
import json
import os
import pathlib
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, Self

from etils import epath
from etils.epath import gpath

from jaxdec.errors import CheckpointError, ConfigError, flag, print_warning

type Path = pathlib.Path | epath.Path
type PathLike = str | os.PathLike[str]

UPLOAD_SECONDS = 30.0
USUAL_MODE = 0o666  # That of a new file, before the umask.
# One slash is enough, because pathlib turns "gs://bucket" into "gs:/bucket".
_URL = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):/+(.*)", re.DOTALL)
# TensorStore turns a backslash into a slash, and rejects "*.__lock" and bytes that are not UTF-8.
# Orbax takes "/gs/" and its like at the start, and "gs:/" anywhere, for a URL.
_UNUSABLE = re.compile(r"\\|\.__lock/|[\ud800-\udfff]|^/(gs|s3|az|hf)/|gs:/")
# gcsfs expands wildcards when it deletes, and Orbax ends a URL at "?" or "#".
_UNUSABLE_IN_BUCKET = re.compile(r"[\[*?#\\]")
_WHOLE = 2**26  # Files up to this many bytes are hashed completely.
_PARTS, _PART = 64, 2**20  # The number and size of the chunks sampled from larger files.
_CLIENT_MODULES = ("aiohttp", "gcsfs", "google")
_PASSING_STATUSES = (408, 429, 500, 502, 503, 504)  # of HTTP

RETRY_SECONDS = (0.2, 1.0, 4.0)  # Pauses between the attempts to read.
# TensorStore's status codes for content that is missing, truncated or undecodable.
_CORRUPTION = ("DATA_LOSS", "NOT_FOUND", "OUT_OF_RANGE")

_guards: dict[str, Callable[[bool], None]] = {}  # By folder. See `guarded`.
_sync_later = contextvars.ContextVar[Callable[[Path], None] | None]("sync_later", default=None)
_SYNCS = 8  # The most files that `syncing_together` waits for at a time.


class _StrictPath(gpath.PosixGPath):
    """A path that raises storage errors, where its base class would answer that nothing is there.

    Its `glob` also takes the path itself literally. Orbax keeps the class of a path that it gets.
    """

    def exists(self) -> bool:
        try:
            self.stat()
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def is_dir(self) -> bool:
        try:
            return self.stat().is_directory
        except (FileNotFoundError, NotADirectoryError):
            return False

    def glob(self, pattern: str) -> Iterator[Self]:
        first, _, rest = pattern.partition("/")
        try:
            children = list(self.iterdir()) if self.is_dir() else []
        except FileNotFoundError:  # It has just been deleted.
            return
        for child in children:
            if fnmatch.fnmatchcase(child.name, first):
                yield from child.glob(rest) if rest else [child]


def path(value: PathLike, field: str | None = None) -> Path:
    """Returns the local path or `gs://` path that a user named.

    Args:
      value: A local path, which may start with "~", or a `gs://` URL.
      field: The flag or argument that held the value, for error messages, if not the workdir's.

    Raises:
      ConfigError: The URL has another scheme or a wildcard, or the clients are not installed.

    >>> path("runs/first")
    PosixPath('runs/first')
    """
    url = _URL.fullmatch(os.fspath(value))
    if url is None:
        return pathlib.Path(value).expanduser()
    field = field or flag("workdir")
    if url[1] != "gs" or not url[2]:
        raise ConfigError(
            f"{field}={value} is not a supported URL; use gs://BUCKET/FOLDER or a local folder"
        )
    if unusable := _UNUSABLE_IN_BUCKET.search(url[2]):
        raise ConfigError(
            f"{field}={value} contains {unusable[0]}, which the Cloud Storage clients misread; use "
            "another name, and copy an existing run there"
        )
    try:
        for package in ("gcsfs", "google-cloud-storage"):
            importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError as error:
        raise ConfigError(
            f"{field}={value} needs the Cloud Storage clients; run pip install 'jaxdec[gcs]'"
        ) from error
    # Orbax makes paths of its own, which would go through TensorFlow if that is installed.
    os.environ["EPATH_USE_TF"] = "0"
    gpath._is_tf_installed.cache_clear()
    found = _StrictPath(f"gs://{url[2]}")
    # gcsfs caches listings forever, which would hide what TensorStore and other hosts write.
    filesystem = epath.backend.fsspec_backend.fs(found)
    filesystem.dircache.use_listings_cache = False
    filesystem.invalidate_cache()
    return found


def local_path(value: PathLike, field: str) -> pathlib.Path:
    """Converts `value` to a local path, for an option (`field`) that accepts no gs:// URL.

    Raises:
      ConfigError: The value is a URL.
    """
    if is_remote(value):
        raise ConfigError(f"{field}={value} is a URL; use a local or mounted folder")
    return pathlib.Path(value).expanduser()


def is_remote(value: PathLike) -> bool:
    """Returns whether a path is a URL."""
    return _URL.fullmatch(os.fspath(value)) is not None


def absolute(value: Path) -> Path:
    """Makes a local path absolute, as Orbax requires, and returns a URL unchanged.

    `epath.Path.resolve` is not used, because it would turn a URL into a local path.
    """
    if is_remote(value):
        return value
    local = pathlib.Path(value)
    return local.resolve() if ".." in local.parts else local.absolute()  # TensorStore rejects "..".


def strict(value: Path) -> epath.Path:
    """Returns an absolute path on which `exists`, `is_dir` and `glob` raise storage errors.

    Use it to look for checkpoints, and for every path that Orbax gets. The result of `path` for a
    URL is strict already.
    """
    return _StrictPath(absolute(value))


def tensorstore_spec(folder: Path) -> dict[str, Any]:
    """Returns the spec with which TensorStore opens a folder as a key-value store."""
    if url := _URL.fullmatch(os.fspath(folder)):
        bucket, _, prefix = f"{url[2].rstrip('/')}/".partition("/")
        return {"driver": "gcs", "bucket": bucket, "path": prefix}
    return {"driver": "file", "path": f"{absolute(folder)}/"}


def check_holds_arrays(folder: Path, named: str) -> None:
    """Raises a `ConfigError` if Orbax cannot use a folder, which the message calls `named`."""
    if not is_remote(folder) and (unusable := _UNUSABLE.search(f"{absolute(folder)}/")):
        raise ConfigError(
            f"{named} cannot hold checkpoints, because Orbax misreads the {unusable[0]!r} in its "
            "full path; rename that folder, or use a symbolic link to it"
        )


@contextlib.contextmanager
def as_os_error() -> Iterator[None]:
    """Re-raises Cloud Storage exceptions as `OSError`, the type that local file errors have."""
    try:
        yield
    except Exception as error:
        if type(error).__module__.partition(".")[0] not in _CLIENT_MODULES:
            raise
        text = " ".join(str(error).split())
        if getattr(error, "code", None) in _PASSING_STATUSES:
            raise OSError(errno.EIO, f"{os.strerror(errno.EIO)}: {text}") from error
        raise OSError(text) from error


@contextlib.contextmanager
def deleting(what: object) -> Iterator[None]:
    """Only warns if the block fails to delete files that a run no longer needs."""
    try:
        with as_os_error(), contextlib.suppress(FileNotFoundError):
            yield
    except (OSError, ValueError) as error:  # Orbax rejects some paths with a ValueError.
        print_warning(f"could not delete {what} ({short_message(error)}); remove it yourself")


@contextlib.contextmanager
def guarded(folder: Path, guard: Callable[[bool], None]) -> Iterator[None]:
    """Makes `check_may_write` call `guard(waits)` for a folder and everything in it."""
    prefix = f"{absolute(folder)}/"
    _guards[prefix] = guard
    try:
        yield
    finally:
        del _guards[prefix]


def check_may_write(target: Path, *, waits: bool = True) -> None:
    """Raises `OSError` if this job has lost its lock on a folder that holds `target`.

    Unless it `waits` for the storage when in doubt, it raises only for a loss that is known.
    """
    below = f"{absolute(target)}/"
    for prefix, guard in list(_guards.items()):
        if below.startswith(prefix):
            guard(waits)


@contextlib.contextmanager
def syncing_together() -> Iterator[None]:
    """Lets this thread go on while the disk stores the new files of `write_atomically`.

    The end of the block waits for all. Until then, a power failure can leave such a file empty, but
    a kill cannot. A file that replaces another is still stored first.
    """
    started: list[tuple[Path, futures.Future[None]]] = []
    with futures.ThreadPoolExecutor(_SYNCS, "sync") as pool:
        token = _sync_later.set(lambda path: started.append((path, pool.submit(_sync, path))))
        try:
            yield
        finally:
            _sync_later.reset(token)
    for target, each in started:
        with as_checkpoint_error(f"writing {target}"):
            each.result()


def _sync(target: Path) -> None:
    with contextlib.suppress(FileNotFoundError), open(target, "rb") as file:  # It may have moved.
        os.fsync(file.fileno())


def write_atomically(target: Path, content: bytes, *, mode: int = USUAL_MODE) -> None:
    """Writes a file so that readers see either all of it or its previous version.

    A local file gets `mode`, as far as the umask allows.
    """
    check_may_write(target)
    if is_remote(target):  # An upload is atomic already.
        with as_os_error():
            target.write_bytes(content)
        return
    partial, sync_later = target.with_suffix(".partial"), _sync_later.get()
    if sync_later and target.exists():
        sync_later = None
    try:
        if mode != USUAL_MODE:
            partial.unlink(missing_ok=True)
            pathlib.Path(partial).touch(mode)
        with partial.open("wb") as file:
            file.write(content)
            file.flush()
            if sync_later is None:  # Without this, a power failure can leave the target empty.
                os.fsync(file.fileno())
    except OSError:
        with contextlib.suppress(OSError):  # It would keep a full disk full.
            partial.unlink()
        raise
    os.replace(partial, target)
    if sync_later is not None:
        sync_later(target)


def digest(path: PathLike) -> str:
    """Returns the hexadecimal SHA-256 of a file's size and content.

    For a file above 64 MiB, only 64 evenly spaced chunks of 1 MiB are read. This is fast, but may
    miss a change to a single byte. It does detect a token file that was rebuilt from another text,
    with another tokenizer or in another order.

    Raises:
      OSError: The file cannot be read.
    """
    with open(pathlib.Path(path).expanduser(), "rb") as file:
        size = file.seek(0, os.SEEK_END)
        found = hashlib.sha256(f"{size}:".encode())
        parts, length = (1, size) if size <= _WHOLE else (_PARTS, _PART)
        for part in range(parts):
            file.seek((size - length) * part // max(parts - 1, 1))
            found.update(file.read(length))
    return found.hexdigest()


class Mirror:
    """A local folder whose files, such as logs, are copied to a Cloud Storage bucket.

    Objects in a bucket cannot be appended to. Changed files are therefore uploaded whole: in the
    background every `UPLOAD_SECONDS`, and when the `with` block ends. If the destination is a local
    folder instead of a bucket, files are written there directly.

    Attributes:
      folder: The local folder to write to.
    """

    def __init__(self, destination: Path):
        self._destination = destination
        self._uploaded: dict[pathlib.Path, int] = {}  # The size of each file at its last upload.
        self._lock = threading.Lock()
        self._cleanup = contextlib.ExitStack()
        if not is_remote(destination):
            self.folder = pathlib.Path(destination)
            self.folder.mkdir(parents=True, exist_ok=True)
            return
        self.folder = pathlib.Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()))
        closed = threading.Event()
        self._cleanup.callback(self.upload)
        self._cleanup.callback(closed.set)
        threading.Thread(target=self._upload_until, args=(closed,), daemon=True).start()

    def __enter__(self) -> "Mirror":
        return self

    def __exit__(self, *raised: object) -> None:
        self._cleanup.close()

    def upload(self) -> None:
        """Uploads the files that have grown since their last upload."""
        if not is_remote(self._destination):
            return
        with self._lock:
            for file in self.folder.rglob("*"):
                if file.is_file() and file.stat().st_size != self._uploaded.get(file):
                    content = file.read_bytes()
                    write_atomically(self._destination / file.relative_to(self.folder), content)
                    self._uploaded[file] = len(content)

    def _upload_until(self, closed: threading.Event) -> None:
        while not closed.wait(UPLOAD_SECONDS):
            # A lasting failure is raised by the next explicit upload.
            with contextlib.suppress(OSError):
                self.upload()


def retried[T](action: str, read: Callable[[], T]) -> T:
    """Returns `read()`, and retries after a pause if it fails.

    Reads from network file systems sometimes fail temporarily.

    Raises:
      CheckpointError: The last attempt failed too. The message starts with `action`.
    """
    for seconds in RETRY_SECONDS:
        with contextlib.suppress(CheckpointError), as_checkpoint_error(action):
            return read()
        time.sleep(seconds)
    with as_checkpoint_error(action):
        return read()


@contextlib.contextmanager
def as_checkpoint_error(action: str) -> Iterator[None]:
    """Converts I/O errors inside the context to a `CheckpointError` that starts with `action`."""
    try:
        with as_os_error():
            yield
    except Exception as raised:
        # Orbax wraps a failed read of an array in a plain Exception.
        error = raised.__cause__ if type(raised) is Exception else raised
        if not isinstance(error, OSError | ValueError | KeyError):
            raise
        reason = short_message(error)
        raise CheckpointError(
            f"{action} failed: {reason}; earlier checkpoints are intact, so fix the cause and "
            "rerun the command to resume"
        ) from error


def is_corruption(error: BaseException | None) -> bool:
    """Returns whether a read failed because content is missing or undecodable."""
    undecodable = FileNotFoundError | json.JSONDecodeError | UnicodeDecodeError
    return isinstance(error, undecodable) or str(error).startswith(_CORRUPTION)


def short_message(error: BaseException) -> str:
    """Returns an error's message as one line of limited length."""
    # TensorStore appends long details, as [name='...'], which would crowd out the cause.
    reason = re.split(r" \[[\w ]+='", " ".join(str(error).split()))[0]
    return reason if len(reason) <= 300 else f"{reason[:120]} … {reason[-160:]}"


def read_if_exists(path: Path) -> bytes | None:
    """Returns the content of a file, or None if it does not exist. Failed reads are retried.

    Raises:
      CheckpointError: The file exists and cannot be read.
    """

    def read() -> bytes | None:
        return path.read_bytes() if strict(path).exists() else None

    return retried(f"reading {path}", read)


def write_whole(path: Path, text: str, *, mode: int = USUAL_MODE) -> None:
    """Like `write_atomically`, for text. It raises `CheckpointError` if that fails."""
    with as_checkpoint_error(f"writing {path}"):
        write_atomically(path, text.encode(), mode=mode)
