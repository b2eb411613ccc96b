"""The data folder of an embedded node, which all processes of a service on one machine share.

Whoever has its lock carries the node. The file beside it tells the others where that listens. A
process that ends, in whatever way, gives up the lock with its life.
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

if TYPE_CHECKING:
    from ...node import Settings

LOCK_FILE, ADDRESS_FILE = "embedded.lock", "embedded.json"
LOOPBACK = "127.0.0.1"
WILDCARDS = {"0.0.0.0": LOOPBACK, "[::]": "[::1]"}
# Below those that operating systems give to outgoing connections: one of these would have the port
# of a node that is away for a moment.
PORTS = range(20_000, 32_000)
PORT_TRIES = 100

_held: set[int] = set()  # descriptors of locks


def _forget_locks() -> None:
    """In a forked child: the lock is its parent's, and must end with that one."""
    for descriptor in _held:
        os.close(descriptor)
    _held.clear()


os.register_at_fork(after_in_child=_forget_locks)


class _Address(msgspec.Struct):
    http: str  # where the API is, or was last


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
    """On the loopback interface."""
    for _ in range(PORT_TRIES):
        address = f"{LOOPBACK}:{random.choice(PORTS)}"
        if address not in taken and _is_free(address):
            return address
    raise OSError(f"no port from {PORTS.start} to {PORTS.stop - 1} is free on {LOOPBACK}")


def _from_here(address: str) -> str:
    """Where a process of this machine finds what listens there."""
    host, _, port = address.rpartition(":")
    return f"{WILDCARDS.get(host, host)}:{port}"


class Home:
    """Of one process; `take` and `release` are its turn with the node."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        """`given`: the settings of the node that were set by anybody."""
        self._given = dict(given)
        self.folder = Path(given.get("data", "data"))
        self.folder.mkdir(parents=True, exist_ok=True)
        self._lock = -1

    def take(self) -> bool:
        """Whether this process carries the node from now on."""
        descriptor = os.open(self.folder / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        self._lock = descriptor
        _held.add(descriptor)
        return True

    def release(self) -> None:
        """Idempotent."""
        if self._lock in _held:
            _held.remove(self._lock)
            fcntl.flock(self._lock, fcntl.LOCK_UN)  # a child just forked still has the descriptor
            os.close(self._lock)
        self._lock = -1

    def settings(self) -> Settings:
        """Of the node that is about to start here, with free ports where none were named; told to
        the other processes. The ports stay the same from start to start if they can.

        Raises SettingsError."""
        from ...node import Settings, SettingsError, owner_of

        given = {**self._given, "data": self.folder}
        if "listen" not in given:
            if given.get("peers"):
                raise SettingsError(
                    "peers is set, but not listen: name the address under which they find this node"
                )
            owner = owner_of(self.folder)  # a node's address is its name, for good
            given["listen"] = owner if owner and _is_free(owner) else _free_address()
            given.setdefault("advertise", owner or given["listen"])
        if "http" not in given:
            before = self._written_address()
            is_usable = before is not None and before != given["listen"] and _is_free(before)
            given["http"] = before if is_usable else _free_address(given["listen"])
        settings = Settings(**given)
        self._write_address(_from_here(settings.http))
        return settings

    def url(self) -> str | None:
        """Where the node is, as far as it was told."""
        told = self._written_address()
        return told and f"http://{told}"

    def _written_address(self) -> str | None:
        try:
            return msgspec.json.decode(
                (self.folder / ADDRESS_FILE).read_bytes(), type=_Address
            ).http
        except (OSError, msgspec.DecodeError):  # not yet, or not whole after a loss of power
            return None

    def _write_address(self, http: str) -> None:
        """Readers find the old text or the new one."""
        draft = self.folder / f"{ADDRESS_FILE}.new"
        draft.write_bytes(msgspec.json.encode(_Address(http)))
        draft.replace(self.folder / ADDRESS_FILE)
