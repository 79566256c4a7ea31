import contextlib

import pytest

from jaxdec.errors import ConfigError
from jaxdec.peers import hub as hubs
from jaxdec.peers.options import Options
from tests.cluster import require


class RunningHub(hubs.Hub):
    """A hub on loopback that a test can kill and start again."""

    def __init__(self, folder):
        super().__init__(folder)
        self.stack, self._addresses = contextlib.ExitStack(), ("127.0.0.1:0", None, "127.0.0.1:0")

    def start(self):
        self.server = self.stack.enter_context(self.running(hubs.Addresses(*self._addresses)))
        plain, websocket = (url.partition("//")[2] for url in self.urls())
        self._addresses = plain, None, websocket

    def kill(self):
        self.server.kill()
        self.stack.close()

    def options(self, member=hubs.FIRST_MEMBER, **fields):
        return Options(hub=str(self.invitation_file(member)), **fields)


@pytest.fixture
def hub(tmp_path):
    try:
        hubs._find_server()
    except ConfigError as error:
        require(False, str(error))
    running = RunningHub(tmp_path / "hub")
    with running.stack:
        running.start()
        yield running
