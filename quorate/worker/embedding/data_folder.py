"""The data folder of an embedded node, which all processes of a service on one machine share.

The process that holds the folder's lock hosts the node, and writes its status to a file for the
others. The operating system releases the lock when that process exits in any way.
"""

import fcntl
import os
import random
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec

from ...clients.connection.addresses import _usable_url
from ...system.fork_safety import fork_lock
from ...system.parent_only_descriptors import PARENT_ONLY_LOCKS
from ...wire import decoders
lazy from ...node import Settings

LOCK_FILE, ADDRESS_FILE = "embedded.lock", "embedded.json"
RETRY_FILE = "embedded.retry"  # Each process that retries a failed node holds a shared lock on it.
LOOPBACK = "127.0.0.1"
WILDCARDS = {"0.0.0.0": LOOPBACK, "[::]": "[::1]"}
# Below the ephemeral range, so that no outgoing connection takes the port while the node restarts.
PORTS = range(20_000, 32_000)
PORT_TRIES = 100


class Status(msgspec.Struct, frozen=True):
    """What the hosting process tells the others. A file from an earlier release has only `http`."""

    http: str = ""  # The current or last address of the API.
    https: str = ""  # With TLS, the API's advertised address, which its certificate names.
    tls_ca: str | None = None
    peers: dict[str, str] = {}  # The URL of each other member, by its id.
    failure: str | None = None
    starts: int = 0  # It shows a restart even if the failure before it could not be written.

    @property
    def url(self) -> str:
        return f"https://{self.https}" if self.https else f"http://{self.http}"

    @property
    def fallback_urls(self) -> list[str]:
        """The peers' URLs, without those of another scheme or on another machine's loopback."""
        scheme = urlsplit(self.url).scheme
        urls = (_usable_url(url, f"{scheme}://{member}") for member, url in self.peers.items())
        return [url for url in urls if url is not None]


class _FileLock:
    """A lock that forked children do not keep."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = -1

    @property
    def is_held(self) -> bool:
        return self._descriptor in PARENT_ONLY_LOCKS

    def take(self, mode: int) -> bool:
        with fork_lock():
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
            except OSError as error:
                os.close(descriptor)
                if isinstance(error, BlockingIOError):
                    return False
                raise
            PARENT_ONLY_LOCKS.add(descriptor)
        self._descriptor = descriptor
        return True

    def release(self) -> None:
        if self.is_held:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)  # A child just forked still has a copy.
            PARENT_ONLY_LOCKS.remove(self._descriptor)
            os.close(self._descriptor)
        self._descriptor = -1


def _is_free(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, int(port)))
        except OSError:
            return False
    return True


def _free_address(*taken: str) -> str:
    """Returns a free loopback address other than `taken`."""
    for _ in range(PORT_TRIES):
        address = f"{LOOPBACK}:{random.choice(PORTS)}"
        if address not in taken and _is_free(address):
            return address
    raise OSError(
        f"the embedded node found no free port from {PORTS.start} to {PORTS.stop - 1} on {LOOPBACK}"
    )


def _connectable_address(address: str) -> str:
    """Replaces a wildcard host with the loopback address, so that clients can connect."""
    host, _, port = address.rpartition(":")
    return f"{WILDCARDS.get(host, host)}:{port}"


class DataFolder:
    """One process's access to the data folder. It hosts the node between `take` and `release`."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        """Sets up the data folder. `given` holds the node settings that were set explicitly."""
        self._explicit_settings = dict(given)
        self.folder = Path(given.get("data", "data"))
        self.folder.mkdir(parents=True, exist_ok=True)
        self._lock = _FileLock(self.folder / LOCK_FILE)
        self._retry_lock = _FileLock(self.folder / RETRY_FILE)
        self._last_status: Status | None = None  # What this process has last read or written.
        self._had_data = False

    @property
    def is_taken(self) -> bool:
        return self._lock.is_held

    def take(self) -> bool:
        """Tries to take the lock, and returns whether this process now hosts the node."""
        return self._lock.take(fcntl.LOCK_EX)

    def release(self) -> None:
        """Releases the lock. The call is idempotent."""
        self._lock.release()

    def begin_retries(self) -> None:
        if not self._retry_lock.is_held:
            self._retry_lock.take(fcntl.LOCK_SH)

    def end_retries(self) -> None:
        self._retry_lock.release()

    def is_retried(self) -> bool:
        """Returns whether a running process is between `begin_retries` and `end_retries`."""
        if not (self.folder / RETRY_FILE).exists():
            return False
        probe = _FileLock(self.folder / RETRY_FILE)
        is_free = probe.take(fcntl.LOCK_EX)
        probe.release()
        return not is_free

    def note_data(self) -> None:
        """Remembers if a node has used the folder. `settings` then refuses an emptied folder."""
        from ...node import owner_of

        self._had_data = self._had_data or owner_of(self.folder) is not None

    def settings(self) -> Settings:
        """Returns the settings of the node that is about to start.

        Ports that were not set are reused from the last start if possible, or else chosen freely.
        Raises SettingsError or NodeStartError.
        """
        from ...node import NodeStartError, Settings, SettingsError, owner_of

        owner = owner_of(self.folder)
        if self._had_data and owner is None:
            raise NodeStartError(
                f"the data folder {self.folder} has been emptied while the service was running: "
                "restore it, or restart the service to begin with an empty folder"
            )
        values = {**self._explicit_settings, "data": self.folder}
        if "listen" not in values:
            if values.get("peers"):
                raise SettingsError(
                    "peers is set, but not listen: set the address at which the peers "
                    "reach this node"
                )
            values["listen"] = owner if owner and _is_free(owner) else _free_address()
            values.setdefault("advertise", owner or values["listen"])
        if "http" not in values:
            previous_address = (self._written_status() or Status()).http
            is_usable = (
                previous_address
                and previous_address != values["listen"]
                and _is_free(previous_address)
            )
            values["http"] = previous_address if is_usable else _free_address(values["listen"])
        return Settings(**values)

    def status_for(self, settings: Settings) -> Status:
        """Returns the status of a node that starts with these settings."""
        self.note_data()
        previous = self._written_status() or Status()
        peers = previous.peers if self._had_data else {}
        status = Status(
            _connectable_address(settings.http), peers=peers, starts=previous.starts + 1
        )
        if settings.http_tls_cert is None:
            return status
        authority = settings.http_tls_ca or settings.raft_tls_ca
        return msgspec.structs.replace(
            status,
            https=_connectable_address(settings.advertise_http),
            tls_ca=str(Path(authority).absolute()) if authority else None,
        )

    def changed_status(self) -> Status | None:
        """Returns the published status if another process has changed it, or else None."""
        self.note_data()
        status = self._written_status()
        if status is None or status == self._last_status:
            return None
        self._last_status = status
        return status

    def publish(self, status: Status) -> None:
        """Replaces the status file atomically, unless it already has this status."""
        if status != self._last_status:
            temporary_file = self.folder / f"{ADDRESS_FILE}.new"
            temporary_file.write_bytes(msgspec.json.encode(status))
            temporary_file.replace(self.folder / ADDRESS_FILE)
            self._last_status = status

    def _written_status(self) -> Status | None:
        try:
            return decoders.decode((self.folder / ADDRESS_FILE).read_bytes(), type=Status)
        except OSError, msgspec.DecodeError:  # not written yet, or cut short by a power loss
            return None
