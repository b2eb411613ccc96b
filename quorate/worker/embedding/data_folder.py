"""The data folder of an embedded node, which all processes of a service on one machine share.

The process that holds the folder's lock hosts the node, and writes its address to a file for the
others. The operating system releases the lock when that process exits in any way.
"""

from __future__ import annotations

import fcntl
import os
import random
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from ...wire import decoders

if TYPE_CHECKING:
    from ...node import Settings

LOCK_FILE, ADDRESS_FILE = "embedded.lock", "embedded.json"
LOOPBACK = "127.0.0.1"
WILDCARDS = {"0.0.0.0": LOOPBACK, "[::]": "[::1]"}
# Below the ephemeral range, so that no outgoing connection takes the port while the node restarts.
PORTS = range(20_000, 32_000)
PORT_TRIES = 100

_held_locks: set[int] = set()  # descriptors of locks


def _forget_locks() -> None:
    """Closes the locks in a forked child, so that they are released when the parent exits."""
    for descriptor in _held_locks:
        os.close(descriptor)
    _held_locks.clear()


os.register_at_fork(after_in_child=_forget_locks)


class _Address(msgspec.Struct):
    http: str  # the current or last address of the API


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
        self._lock = -1

    def take(self) -> bool:
        """Tries to take the lock, and returns whether this process now hosts the node."""
        descriptor = os.open(self.folder / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        self._lock = descriptor
        _held_locks.add(descriptor)
        return True

    def release(self) -> None:
        """Releases the lock. The call is idempotent."""
        if self._lock in _held_locks:
            _held_locks.remove(self._lock)
            fcntl.flock(self._lock, fcntl.LOCK_UN)  # a child just forked still has the descriptor
            os.close(self._lock)
        self._lock = -1

    def settings(self) -> Settings:
        """Returns the settings of the node that is about to start, and publishes its address.

        Ports that were not set are reused from the last start if possible, or else chosen freely.
        Raises SettingsError.
        """
        from ...node import Settings, SettingsError, owner_of

        values = {**self._explicit_settings, "data": self.folder}
        if "listen" not in values:
            if values.get("peers"):
                raise SettingsError(
                    "peers is set, but not listen: set the address at which the peers "
                    "reach this node"
                )
            owner = owner_of(self.folder)  # A node's address is its permanent identity.
            values["listen"] = owner if owner and _is_free(owner) else _free_address()
            values.setdefault("advertise", owner or values["listen"])
        if "http" not in values:
            previous_address = self._written_address()
            is_usable = (
                previous_address is not None
                and previous_address != values["listen"]
                and _is_free(previous_address)
            )
            values["http"] = previous_address if is_usable else _free_address(values["listen"])
        settings = Settings(**values)
        self._write_address(_connectable_address(settings.http))
        return settings

    def url(self) -> str | None:
        """Returns the published URL of the node, or None."""
        address_text = self._written_address()
        return address_text and f"http://{address_text}"

    def _written_address(self) -> str | None:
        try:
            return decoders.decode((self.folder / ADDRESS_FILE).read_bytes(), type=_Address).http
        except (OSError, msgspec.DecodeError):  # not written yet, or cut short by a power loss
            return None

    def _write_address(self, http: str) -> None:
        """Replaces the address file atomically."""
        temporary_file = self.folder / f"{ADDRESS_FILE}.new"
        temporary_file.write_bytes(msgspec.json.encode(_Address(http)))
        temporary_file.replace(self.folder / ADDRESS_FILE)
