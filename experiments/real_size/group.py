"""Runs a hub and peers with sleeping steps on loopback, and samples their memory and files."""

import contextlib
import json
import os
import pathlib
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from typing import Any

import numpy as np
import psutil

ROOT = pathlib.Path(__file__).parents[2]
TIME_LIMIT = 900
LATE_ROUNDS = 3  # A joiner starts when the first peer has entered this many rounds.


def run(
    recipe: str,
    fields: Mapping[str, Any],
    peers: int,
    step_seconds: float,
    rounds: int | None = None,
) -> list[dict[str, Any]]:
    """Returns the record of each peer.

    With `rounds`, the peers are killed once all have begun so many. Otherwise the last peer joins
    later, the run goes on to its end, and the records have the peaks of memory and disk.
    """
    has_joiner = rounds is None
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name,
        contextlib.ExitStack() as stack,
    ):
        folder = pathlib.Path(name)
        environment = {k: x for k, x in os.environ.items() if not k.startswith("JAXDEC_")}
        environment |= {"PYTHONPATH": str(ROOT), "JAX_PLATFORMS": "cpu"}

        def start(*command: Any, **options: Any) -> subprocess.Popen[bytes]:
            words = [sys.executable, "-u", *map(str, command)]
            process = subprocess.Popen(words, cwd=folder, **options)
            stack.callback(process.wait, 60)
            stack.callback(process.terminate)
            return process

        _write_tokens(folder / "tokens", fields["data.vocabulary"])
        with socket.create_server(("127.0.0.1", 0)) as free:
            listen = f"--listen=127.0.0.1:{free.getsockname()[1]}"
        hub = start(
            "-m", "jaxdec", "hub", "--store=hub", listen, env=environment, stdout=subprocess.PIPE
        )
        assert hub.stdout is not None
        stack.enter_context(hub.stdout).readline()
        environment |= {
            "JAXDEC_HUB": str(folder / "hub" / "invitation"),
            "JAXDEC_MIN_PEERS": str(peers - has_joiner),
            "HUB_PROCESS": (folder / "hub" / "server.pid").read_text(),
        }
        environment |= {"WHOLE_LIFE": "1"} if has_joiner else {}
        fields = {"data.name": "tokens", "data.folder": "tokens", "data.data_dir": folder, **fields}
        flags = [f"--config={recipe}", *(f"--config.{k}={x}" for k, x in fields.items())]

        def start_peer(i: int) -> subprocess.Popen[bytes]:
            (folder / f"tmp{i}").mkdir()
            script = pathlib.Path(__file__).with_name("peer.py")
            own = environment | {"TMPDIR": str(folder / f"tmp{i}")}
            words = f"record{i}", step_seconds, *flags, f"--workdir=run{i}"
            return start(script, *words, env=own, stdout=subprocess.DEVNULL)

        started = [start_peer(i) for i in range(peers - has_joiner)]
        peaks = np.zeros((peers, 2), int)
        deadline = time.monotonic() + TIME_LIMIT
        while any(x.poll() is None for x in started):
            if time.monotonic() > deadline or any(x.returncode for x in started):
                raise RuntimeError("a peer has failed, or has not ended in time")
            begun = min(len(_record(folder, i)["rounds"]) for i in range(len(started)))
            if rounds is not None and begun >= rounds:
                for process in started:
                    process.kill()
                break
            if len(started) < peers and begun >= LATE_ROUNDS:
                started.append(start_peer(len(started)))
            for i, process in enumerate(started if has_joiner else ()):
                with contextlib.suppress(psutil.Error, OSError):
                    peaks[i] = np.maximum(peaks[i], _usage(process.pid, folder / f"tmp{i}"))
            time.sleep(0.25 if has_joiner else 1)
        return [
            _record(folder, i)
            | {
                "memory_bytes": memory,
                "disk_bytes": disk,
                "workdir_bytes": _size(folder / f"run{i}"),
            }
            for i, (memory, disk) in enumerate(peaks.tolist())
        ]


def _write_tokens(folder: pathlib.Path, vocabulary: int) -> None:
    folder.mkdir()
    for split in ("train", "test"):
        ids = np.random.default_rng(0).integers(vocabulary, size=10**5)
        ids.astype(np.uint16).tofile(folder / f"{split}.bin")


def _record(folder: pathlib.Path, peer: int) -> dict[str, Any]:
    path = folder / f"record{peer}"
    return json.loads(path.read_text()) if path.exists() else {"rounds": []}


def _size(folder: pathlib.Path) -> int:
    return sum(x.stat().st_size for x in folder.rglob("*") if x.is_file())


def _usage(pid: int, folder: pathlib.Path) -> tuple[int, int]:
    """Returns the anonymous memory of a peer's processes, and the disk that they use in `folder`.

    That includes files which are deleted, but still open or mapped.
    """
    memory = 0
    paths = [*folder.rglob("*")]
    for process in (main := psutil.Process(pid), *main.children()):
        info = process.memory_info()
        memory += info.rss - info.shared
        for kind in ("fd", "map_files"):
            for link in pathlib.Path(f"/proc/{process.pid}/{kind}").iterdir():
                with contextlib.suppress(OSError):
                    paths += [link] * os.readlink(link).startswith(str(folder))
    files = {}
    for path in paths:
        with contextlib.suppress(OSError):
            stat = path.stat()
            files[stat.st_ino] = 512 * stat.st_blocks
    return memory, sum(files.values())
