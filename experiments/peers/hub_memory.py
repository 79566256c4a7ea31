"""Measures the peak memory of a hub's server while a checkpoint is uploaded and downloaded."""

import pathlib
import re
import tempfile

import numpy as np

from jaxdec.contrib.peers.protocol import hub, messages, server
from jaxdec.contrib.peers.protocol.member import GenerationStart, Member
from jaxdec.contrib.peers.protocol.options import Options
from jaxdec.contrib.peers.protocol.peer import Peer

MEGABYTES = 10, 100, 1000


def measure(megabytes: int) -> float:
    """Returns the server's peak resident memory in MB."""
    with tempfile.TemporaryDirectory() as folder:
        own = hub.Hub(folder)
        with (
            own.running(hub.Addresses("127.0.0.1:0")) as running,
            Peer(Options(hub=str(own.invitation_file()))) as peer,
        ):
            record = peer.result(
                peer.call(Member.revive, GenerationStart(None, steps=2, step=0, block=0))
            )
            peer.result(peer.call(Member.report, generation=record.generation))
            arrays = [np.ones(10**6, np.uint8)] * megabytes
            size = messages.size(
                messages.write(path := peer.new_file(), messages.Header(0), arrays)
            )
            assert peer.result(peer.call(Member.upload, path, step=1, is_result=False))
            stored = peer.record.checkpoints[-1]
            assert peer.result(peer.call(Member.download, stored, size, path)) is None
            status = pathlib.Path(f"/proc/{running.process.pid}/status").read_text()
            return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) * 1024 / 1e6


if __name__ == "__main__":
    print("nats-server", ".".join(map(str, server.version_of(server.find()))))
    for megabytes in MEGABYTES:
        print(f"a checkpoint of {megabytes} MB: {measure(megabytes):.0f} MB", flush=True)
