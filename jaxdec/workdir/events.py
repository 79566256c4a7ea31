"""Encodes log records as TensorBoard events.

tensorboardX's own writer is not used, because it writes in a thread. If the disk is full, that
thread dies, and the run then blocks forever. The package is imported late, because that is slow if
PyTorch is installed.
"""

import functools
import math
import socket
import struct
import textwrap
import time
from collections.abc import Mapping
from typing import Any

import google_crc32c

_VERSION = "brain.Event:2"


def file_name() -> str:
    """Returns a name for a new event file. TensorBoard reads files in the order of their names."""
    return f"events.out.tfevents.{time.time():.6f}.{socket.gethostname()}"


def header(purged: int | None) -> bytes:
    """Returns the start of an event file. TensorBoard drops older events from step `purged` on."""
    from tensorboardX.proto.event_pb2 import SessionLog

    restart = SessionLog(status=SessionLog.START)
    purge = b"" if purged is None else _event(step=purged, session_log=restart)
    # TensorBoard's Python reader takes a run's first START for its beginning, and drops nothing.
    return _event(file_version=_VERSION) + 2 * purge


def scalars(record: Mapping[str, Any]) -> bytes:
    """Returns the event for a log record. A per-node list gives one scalar for each node."""
    from tensorboardX.proto.summary_pb2 import Summary

    values: dict[str, float] = {}
    for name, value in record.items():
        if isinstance(value, list):
            values |= {f"{name}/{node}": x for node, x in enumerate(value) if x is not None}
        elif name != "step" and not math.isnan(value):
            values[name] = value
    summary = Summary()
    for name, value in values.items():
        summary.value.add(tag=_tag(name), simple_value=value)
    return _event(step=record["step"], summary=summary)


@functools.cache
def _tag(name: str) -> str:
    """Returns a metric's name without the characters that TensorBoard does not allow."""
    from tensorboardX.summary import scalar

    return scalar(name, 0.0).value[0].tag


def text(step: int, name: str, content: str) -> bytes:
    """Returns the event for a text. It is indented, because TensorBoard reads it as Markdown."""
    from tensorboardX import summary

    return _event(step=step, summary=summary.text(name, textwrap.indent(content, "    ")))


def _event(**fields: Any) -> bytes:
    """Returns an event in the TFRecord format: its length and its content, each with a checksum."""
    from tensorboardX.proto.event_pb2 import Event

    content = Event(wall_time=time.time(), **fields).SerializeToString()
    parts = struct.pack("<Q", len(content)), content
    return b"".join(part + struct.pack("<I", _masked_checksum(part)) for part in parts)


def _masked_checksum(content: bytes) -> int:
    """Returns TFRecord's checksum. tensorboardX would compute it byte by byte in Python."""
    crc = google_crc32c.value(content)
    return (((crc >> 15) | (crc << 17)) + 0xA282EAD8) & 0xFFFFFFFF
