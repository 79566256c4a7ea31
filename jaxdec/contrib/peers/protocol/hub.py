"""A hub: a NATS server, and the folder with its members, its key and its runs."""

import contextlib
import dataclasses
import fcntl
import ipaddress
import json
import os
import pathlib
import secrets
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from jaxdec.contrib.peers.protocol import certificates, documents, invitation, server
from jaxdec.contrib.peers.protocol.invitation import Invitation
from jaxdec.contrib.peers.protocol.nats_session import NatsDialer
from jaxdec.errors import ConfigError

FORMAT = 1
FIRST_MEMBER = "default"
BUDGET_SHARE = 0.75  # The hub's share of the space that is free or holds the hub's runs.
# The peers keep to the budget. The server gets no limit, because at its limit it would refuse
# records too, and because version 2.9 counts purged messages towards it.
SERVER_LIMIT = 2**60
CURRENT_VERSION = (2, 14)  # An older server counts as outdated.
_OWN_USER = "the hub"  # No member can have this name.


def _warn(text: str) -> None:
    with contextlib.suppress(OSError):  # The output may go to a file on the full disk.
        print(f"warning: {text}", file=sys.stderr, flush=True)


@dataclasses.dataclass(frozen=True)
class Addresses:
    """Where a hub listens, and what invitations call it. Port 0 stands for a free port."""

    listen: str = "127.0.0.1:4222"
    address: str | None = None
    websocket: str | None = None


class Hub:
    """The folder of a hub, which is created on first use. Only its owner can read it."""

    def __init__(self, folder: str | os.PathLike[str]):
        self.folder = pathlib.Path(folder).expanduser()
        self.files = server.Files(self.folder)

    def invitation_file(self, member: str = FIRST_MEMBER) -> pathlib.Path:
        """Returns the file that holds a member's invitation."""
        return self.folder / ("invitation" if member == FIRST_MEMBER else f"invitation-{member}")

    def urls(self) -> list[str]:
        """Returns the addresses that the invitations name."""
        return json.loads((self.folder / "hub.json").read_bytes())["urls"]

    def budget(self) -> int:
        """Returns the bytes that all runs together may store."""
        return json.loads((self.folder / "hub.json").read_bytes())["budget"]

    def invite(self, member: str) -> pathlib.Path:
        """Adds a member, unless it exists, and returns the file with its invitation."""
        invitation.check_name("--invite", member)
        with self._edited() as settings:
            settings["members"].setdefault(member, secrets.token_hex(24))
        return self.invitation_file(member)

    def revoke(self, member: str) -> None:
        """Removes a member. A running server closes that member's connections at once."""
        with self._edited() as settings:
            if settings["members"].pop(member, None) is None:
                known = ", ".join(settings["members"]) or "none"
                raise ConfigError(f"--revoke={member!r} is not a member; the members are: {known}")
            self.invitation_file(member).unlink(missing_ok=True)

    @contextlib.contextmanager
    def running(
        self, addresses: Addresses, budget: int | None = None, warn: Callable[[str], None] = _warn
    ) -> Iterator[server.Server]:
        """Runs the server for the duration of the block, and writes the invitations.

        Args:
          addresses: Where it listens.
          budget: The bytes that all runs together may store. The default is `BUDGET_SHARE` of the
            disk's space for them, and never less than at the previous start.
          warn: Shows a message to the hub's operator.

        Raises:
          ConfigError: The server is not installed, an address is invalid, or the folder is in use.
          HostsError: The server did not start.
        """
        version = server.version_of(program := server.find())
        with self._edited(creates=True) as settings:
            if (pid := self.files.pid()) is not None:
                raise ConfigError(
                    f"--store={self.folder} is in use by process {pid}; stop it first"
                )
            stored = sum(x.stat().st_size for x in (self.folder / "jetstream").rglob("*.blk"))
            share = int(BUDGET_SHARE * (stored + shutil.disk_usage(self.folder).free))
            budget = budget or max(share, settings.get("budget", 0))
            settings |= _resolved(addresses) | {"syncs": version >= (2, 10), "budget": budget}
            settings["password"] = secrets.token_hex(24)
        if version < CURRENT_VERSION and _is_reachable(addresses):
            warn(
                f"others can reach this hub, and {program} has the outdated version "
                f"{version[0]}.{version[1]}, which may lack security fixes; install the current "
                "release from https://github.com/nats-io/nats-server/releases"
            )
        host, port = settings["listen"]
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        url = f"tls://{invitation.join_address(host, port)}"
        own = Invitation((url,), _OWN_USER, settings["password"], settings["certificate"])
        with server.Server(program, self.files, NatsDialer(own), budget, warn) as running:
            yield running

    @contextlib.contextmanager
    def _edited(self, creates: bool = False) -> Iterator[dict[str, Any]]:
        """Yields the content of hub.json, and then writes it and all that follows from it."""
        path = self.folder / "hub.json"
        if creates and not path.exists():
            self._create()
        if not path.exists():
            raise ConfigError(
                f"--store={self.folder} holds no hub; start one there with jaxdec hub"
            )
        with open(self.folder / "tls.pem") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            try:
                settings = json.loads(path.read_bytes())
            except ValueError as error:
                raise ConfigError(f"{path} is damaged ({error}); use another --store") from None
            if settings["format"] != FORMAT:
                raise ConfigError(
                    f"--store={self.folder} has format {settings['format']}, but this version of "
                    f"jaxdec reads format {FORMAT}; upgrade jaxdec"
                )
            yield settings
            _write(path, json.dumps(settings, indent=2))
            for member, password in settings["members"].items():
                made = Invitation(settings["urls"], member, password, settings["certificate"])
                _write(self.invitation_file(member), made.line())
            config = _server_config(self.folder.resolve(), settings)
            _write(self.files.config, json.dumps(config, indent=2, ensure_ascii=False))
            if (pid := self.files.pid()) is not None:
                offset = self.files.log.stat().st_size
                os.kill(pid, signal.SIGHUP)
                self.files.wait_for_log("Reloaded server configuration", offset)

    def _create(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if {each.stem for each in self.folder.iterdir()} - {"tls", "hub", "lost+found"}:
            raise ConfigError(f"--store={self.folder} has other files; use a new or empty folder")
        self.folder.chmod(0o700)
        identity = certificates.KeyAndCertificate()
        _write(self.folder / "tls.pem", identity.pem.decode())
        members = {FIRST_MEMBER: secrets.token_hex(24)}
        settings = {"format": FORMAT, "certificate": identity.certificate, "members": members}
        _write(self.folder / "hub.json", json.dumps(settings | _resolved(Addresses(), False)))


@contextlib.contextmanager
def temporary() -> Iterator[pathlib.Path]:
    """Runs a hub on loopback, yields the file with its invitation, and then deletes the hub."""
    with tempfile.TemporaryDirectory(prefix="jaxdec-hub-") as folder:
        hub = Hub(folder)
        with hub.running(Addresses("127.0.0.1:0")):
            yield hub.invitation_file()


def _write(path: pathlib.Path, text: str) -> None:
    """Writes a file atomically, for its owner only."""
    partial = path.with_suffix(".partial")
    with open(partial, "w", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(text + "\n")
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)


def _is_reachable(addresses: Addresses) -> bool:
    """Returns whether other machines may reach a hub, also through a port that is forwarded."""

    def is_local(address: str) -> bool:
        host = invitation.split_address("--address", address, 0)[0]
        with contextlib.suppress(ValueError):
            return ipaddress.ip_address(host).is_loopback
        return host == "localhost"

    return not all(map(is_local, filter(None, dataclasses.astuple(addresses))))


def _resolved(addresses: Addresses, probes: bool = True) -> dict[str, Any]:
    """Returns the fields of hub.json that say where the server listens."""

    def bound(field: str, address: str) -> tuple[str, int]:
        host, port = invitation.split_address(field, address)
        if not probes:
            return host, port
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            with socket.create_server((host, port), family=family) as probe:
                return host, probe.getsockname()[1]
        except OSError as error:
            raise ConfigError(f"{field}={address}: {error.strerror}; choose another") from None

    host, port = invitation.split_address("--listen", addresses.listen)
    invitation.public_address("--address", addresses.address, host, port)  # Before any bind.
    host, port = bound("--listen", addresses.listen)
    public = invitation.public_address("--address", addresses.address, host, port)
    urls = [f"tls://{public}"]
    websocket = None
    if addresses.websocket is not None:
        websocket = bound("--websocket", addresses.websocket)
        name = invitation.split_address("--address", public)[0]
        urls.append(f"wss://{invitation.join_address(name, websocket[1])}")
    return {"listen": (host, port), "websocket": websocket, "urls": urls, "syncs": False}


def _server_config(folder: pathlib.Path, settings: dict[str, Any]) -> dict[str, Any]:
    def user(member: str, password: str) -> dict[str, Any]:
        permissions = {"publish": {"allow": documents.subjects_of(member)}}
        return {"user": member, "password": password, "permissions": permissions}

    users = [user(*each) for each in settings["members"].items()]
    # This user always exists, also because a server without users would admit everybody.
    users.append({"user": _OWN_USER, "password": settings.get("password", secrets.token_hex(24))})
    pem = str(folder / "tls.pem")
    tls = {"cert_file": pem, "key_file": pem, "timeout": 20}
    syncs = {"sync_interval": "always"} if settings["syncs"] else {}
    config = {
        "listen": invitation.join_address(*settings["listen"]),
        "tls": tls,
        "authorization": {"users": users, "timeout": 20},
        "jetstream": {"store_dir": str(folder), "max_file_store": SERVER_LIMIT, **syncs},
        "write_deadline": "60s",  # The default drops peers with slow links.
    }
    if settings["websocket"] is not None:
        listen = invitation.join_address(*settings["websocket"])
        config["websocket"] = {"listen": listen, "tls": tls}
    return config
