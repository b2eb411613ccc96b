"""The listening socket for connections from other members.

This module accepts connections itself. An asyncio server stops listening for a while when file
descriptors run out (C12), and cannot count connections that are still in their TLS handshake.
"""

import contextlib
import errno
import ipaddress
import logging
import os
import socket

from cluster.consensus.counters import RaftCounters
from cluster.consensus.public_types import ConsensusStartError
from cluster.utils.batch_accept import OUT_OF_RESOURCES, BatchAcceptor, OnAccept
from quorate.system.fork_safety import fork_lock
from quorate.system.parent_only_descriptors import PARENT_ONLY_SOCKETS

logger = logging.getLogger("quorate.consensus.listener")

BACKLOG = 128
ACCEPT_BATCH_MAX = 16


def split_address(address: str) -> tuple[str, int]:
    """Split an address into (host, port). Raises ConsensusStartError if it is invalid."""
    host, separator, port = address.rpartition(":")
    if not (separator and port.isascii() and port.isdigit()) or int(port) > 65535:
        raise ConsensusStartError(f"{address!r} is not an address; write host:port")
    host = host.strip("[]")
    try:
        host.encode("idna")  # Otherwise the error would be raised unnoticed in the dialing task.
    except UnicodeError as error:
        raise ConsensusStartError(f"{host!r} in {address!r} is not a host name") from error
    return host, int(port)


def is_loopback(host: str) -> bool:
    """Return whether a numeric address can only be reached from this machine."""
    address = ipaddress.ip_address(host.partition("%")[0])
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


class RaftListener:
    """Binds the Raft port and accepts connections. Unless `protected` (by a secret or TLS), it
    binds only to loopback addresses."""

    def __init__(self, address: str, counters: RaftCounters, *, protected: bool) -> None:
        self._address = address
        self._counters = counters
        self._protected = protected
        self._owner_pid = os.getpid()
        self._socket: socket.socket | None = None
        self._acceptor: BatchAcceptor | None = None

    def bind(self) -> None:
        """Takes the port without accepting yet; ConsensusStartError names the port and the fix."""
        host, port = split_address(self._address)
        try:
            infos = socket.getaddrinfo(
                host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )
            family, kind, protocol, _, address = infos[0]
            self._refuse_exposure(str(address[0]))
            with fork_lock():
                self._socket = socket.socket(family, kind, protocol)
                PARENT_ONLY_SOCKETS.add(self._socket)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.setblocking(False)
            self._socket.bind(address)
            self._socket.listen(BACKLOG)  # so that a second process gets a clear refusal
        except OSError as error:
            self.release()
            fix = "choose another host or port"
            if error.errno == errno.EADDRINUSE:
                fix = "stop the program that uses it or choose another port"
            raise ConsensusStartError(
                f"cannot listen on {self._address}: {error.strerror or error}; {fix}"
            ) from error

    def _refuse_exposure(self, host: str) -> None:
        """Refuse an unprotected non-loopback address. This checks the resolved address, because
        even "localhost" depends on /etc/hosts."""
        if self._protected or is_loopback(host):
            return
        raise ConsensusStartError(
            f"{self._address} is {host}, which other machines can reach: set cluster_secret or "
            "raft_tls_ca, raft_tls_cert and raft_tls_key, or listen on 127.0.0.1"
        )

    def start(self, on_accept: OnAccept) -> None:
        """Calls `on_accept(socket, address of the other side)` for every connection."""
        if self._socket is not None:
            self._acceptor = BatchAcceptor(
                self._socket, ACCEPT_BATCH_MAX, on_accept, self._on_accept_error
            )

    def release(self) -> None:
        """Close the listening socket, if there is one."""
        if self._acceptor is not None:
            self._acceptor.stop()
            self._acceptor = None
        if self._socket is None:
            return
        if os.getpid() == self._owner_pid:
            # A child that was just forked for a snapshot would otherwise keep the port.
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._socket = None

    def _on_accept_error(self, error: OSError) -> None:
        """Count an accept error, and log it if resources ran out."""
        name = f"accept_{errno.errorcode.get(error.errno or 0, 'unknown').lower()}"
        self._counters.errors[name] += 1
        if error.errno not in OUT_OF_RESOURCES:
            return  # a connection that was gone before it was accepted
        occurrences = self._counters.errors[name]
        if occurrences & (occurrences - 1) == 0:
            logger.error(
                "cannot accept connections: %s (occurrence %d); raise the limit of open files, "
                "or free memory if the error is about memory or buffers",
                error.strerror,
                occurrences,
            )
