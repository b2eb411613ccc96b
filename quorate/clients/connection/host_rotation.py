"""Chooses among the IP addresses of one host name.

A node that is frozen or has no leader still accepts connections, so connecting does not show which
address works. An address at which a request has failed therefore moves to the end of the list.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import aiohttp
from aiohttp.abc import ResolveResult
from aiohttp.connector import Connection

Host = tuple[str, int]  # A name and a port.
UNAVAILABLE = (502, 503, 504)


class HostRotation:
    """The addresses of each host that has several, best first. Threads need no lock, because the
    lists are replaced and never changed."""

    def __init__(self) -> None:
        self._addresses: dict[Host, list[str]] = {}
        self._left_at: dict[Host, float] = {}

    def in_turn(self, host: Host, resolved: Iterable[str]) -> list[str]:
        """Records the result of a DNS lookup, and returns it in the order in which to connect."""
        found = dict.fromkeys(resolved)
        known = [address for address in self._addresses.get(host, ()) if address in found]
        ordered = [address for address in found if address not in known] + known
        self._addresses[host] = ordered if len(ordered) > 1 else []
        return ordered

    def current(self, host: Host) -> str | None:
        """Returns the address to use, or None if there is no choice."""
        addresses = self._addresses.get(host)
        return addresses[0] if addresses else None

    def connected(self, host: Host, address: str) -> None:
        """Makes `address` the current one. Those before it were unreachable."""
        if address in (addresses := self._addresses.get(host, [])):
            index = addresses.index(address)
            self._addresses[host] = addresses[index:] + addresses[:index]

    def leave_current(self, host: Host, sent_at: float, now: float) -> None:
        """Moves to the next address for a silent request, unless another request has done so since
        this one was sent."""
        if self._left_at.get(host, sent_at) <= sent_at:
            self._left_at[host] = now
            self.failed(host, self.current(host))

    def failed(self, host: Host, address: str | None) -> None:
        self._addresses[host] = sorted(self._addresses.get(host, ()), key=lambda a: a == address)


class RotatingConnector(aiohttp.TCPConnector):
    """Applies a `HostRotation` to a session, which also needs the middleware `track_failures`."""

    def __init__(self, rotation: HostRotation) -> None:
        # No connection limit: a caller that waits for many results holds many connections,
        # and must not starve its own submissions.
        super().__init__(limit=0)
        self._rotation = rotation
        self._used_protocols: WeakSet[Any] = WeakSet()
        self._address_of: WeakKeyDictionary[aiohttp.ClientRequest, str] = WeakKeyDictionary()

    async def _resolve_host(self, host: str, port: int, traces: Any = None) -> list[ResolveResult]:
        found = {each["host"]: each for each in await super()._resolve_host(host, port, traces)}
        return [found[address] for address in self._rotation.in_turn((host, port), found)]

    async def connect(
        self, req: aiohttp.ClientRequest, traces: Any, timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """Returns a connection. Idle connections to other addresses than the current are closed."""
        host = _host_of(req)
        while True:
            first = self._rotation.current(host)
            try:
                connection = await super().connect(req, traces, timeout)
            except asyncio.CancelledError:  # The request timed out, as in a frozen TLS handshake.
                self._rotation.failed(host, first or self._rotation.current(host))
                raise
            current, transport = self._rotation.current(host), connection.transport
            if not (current and transport and (peer := transport.get_extra_info("peername"))):
                return connection
            if connection.protocol not in self._used_protocols:
                self._used_protocols.add(connection.protocol)
                self._rotation.connected(host, peer[0])
            elif peer[0] != current:
                connection.close()
                continue
            self._address_of[req] = peer[0]
            return connection

    async def track_failures(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        try:
            response = await handler(request)
        except (aiohttp.ClientError, OSError):
            self._rotation.failed(_host_of(request), self._address_of.get(request))
            raise
        if response.status in UNAVAILABLE:
            self._rotation.failed(_host_of(request), self._address_of.get(request))
        return response


def _host_of(request: aiohttp.ClientRequest) -> Host:
    return request.url.raw_host or "", request.url.port or 80
