"""Chooses the ports for `quorate dev`: the given ones, or the first free range."""

from __future__ import annotations

import errno
import json
import socket
from contextlib import suppress
from pathlib import Path

from ..options import UsageError

HOST = "127.0.0.1"
PORT_MAX = 65_535
STEP = 10  # between the ranges that are tried
TRIES = 50


def http_ports(given: int | None, count: int) -> list[int]:
    """Returns the HTTP ports. Raises UsageError if the given range is in use."""
    if given is None:
        return first_free(8001, count)
    return _require_free(given, count, "--http-base")


def raft_ports(given: int | None, count: int, data: Path | None) -> list[int]:
    """Returns the Raft ports. They are part of the node ids, so existing data keeps its ports."""
    if given is not None:
        return _require_free(given, count, "--raft-base")
    known = _known_port(data / "n1") if data else None
    if known is None:
        return first_free(7001, count)
    ports = [known + index for index in range(count)]
    if taken := _taken(ports):
        raise UsageError(
            f"port {taken[0]} is not free, and the nodes in {data} must use it. If their "
            "cluster is already running, stop it with Ctrl-C; or choose another folder "
            "with --data"
        )
    return ports


def _known_port(folder: Path) -> int | None:
    """Returns the Raft port recorded in a node's data folder, or None for a new folder."""
    with suppress(OSError, ValueError, KeyError):
        identity = json.loads((folder / "identity.json").read_bytes())
        return int(identity["node_id"].rpartition(":")[2])
    return None


def first_free(first: int, count: int) -> list[int]:
    """Returns the first range of `count` free ports at or after `first`."""
    for base in range(first, first + STEP * TRIES, STEP):
        ports = [base + index for index in range(count)]
        if not _taken(ports):
            return ports
    raise UsageError(
        f"found no range of {count} free ports for the local cluster at or above {first}: choose "
        "other ports with --http-base or --raft-base"
    )


def _require_free(base: int, count: int, flag: str) -> list[int]:
    ports = [base + index for index in range(count)]
    if ports[-1] > PORT_MAX:
        raise UsageError(f"{flag}: {ports[-1]} is not a valid port; the highest is {PORT_MAX}")
    if taken := _taken(ports):
        port, error = taken
        reason = error.strerror or error
        if error.errno != errno.EADDRINUSE:
            raise UsageError(
                f"port {port} cannot be used ({reason}); choose another range with {flag}"
            )
        raise UsageError(
            f"port {port} is not free ({reason}); stop what listens there or choose another "
            f"range with {flag}"
        )
    return ports


def _taken(ports: list[int]) -> tuple[int, OSError] | None:
    """Returns the first port that cannot be bound, with the reason, or None."""
    for port in ports:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError as error:
                return port, error
    return None
