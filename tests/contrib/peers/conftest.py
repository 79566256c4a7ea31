import contextlib
import json
import pathlib
import shutil

import pytest

from jaxdec.contrib.peers.protocol import hub as hubs
from jaxdec.contrib.peers.protocol import invitation, server, tasks
from jaxdec.contrib.peers.protocol.connection import HubConnection
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.nats_session import NatsDialer
from jaxdec.contrib.peers.protocol.options import Options
from jaxdec.errors import ConfigError
from tests.support.cluster import require

HERE = pathlib.Path(__file__).parent


class RunningHub(hubs.Hub):
    """A hub on loopback that a test can kill and start again."""

    def __init__(self, folder):
        super().__init__(folder)
        self.stack, self._addresses = contextlib.ExitStack(), ("127.0.0.1:0", None, "127.0.0.1:0")

    def start(self, budget=None):
        running = self.running(hubs.Addresses(*self._addresses), budget)
        self.server = self.stack.enter_context(running)
        plain, websocket = (url.partition("//")[2] for url in self.urls())
        self._addresses = plain, None, websocket

    def kill(self):
        self.server.process.kill()
        self.stack.close()

    def options(self, member=hubs.FIRST_MEMBER, **fields):
        return Options(hub=str(self.invitation_file(member)), **fields)

    def dialer(self, member=hubs.FIRST_MEMBER):
        return NatsDialer(invitation.read(str(self.invitation_file(member)), ""))

    def with_documents(self, work, run="default", member=hubs.FIRST_MEMBER):
        """Returns the result of the coroutine function `work` on a run's documents."""

        async def main():
            await (connection := HubConnection(self.dialer(member))).open()
            try:
                await (documents := Documents(connection, run)).create()
                return await work(documents)
            finally:
                await connection.close()

        return tasks.run(main())

    def adopt(self, sample):
        """Restarts with the runs of a sample, and with a hub.json as its version wrote it."""
        self.kill()
        shutil.rmtree(self.folder / "jetstream")
        shutil.copytree(HERE / sample / "jetstream", self.folder / "jetstream")
        settings = json.loads((self.folder / "hub.json").read_text())
        secret = {name: settings[name] for name in ("certificate", "members")}
        settings = json.loads((HERE / "store_1" / "hub.json").read_text()) | secret
        (self.folder / "hub.json").write_text(json.dumps(settings))
        self.start()


@pytest.fixture
def hub(tmp_path):
    try:
        server.find()
    except ConfigError as error:
        require(False, str(error))
    running = RunningHub(tmp_path / "hub")
    with running.stack:
        running.start()
        yield running
