"""Makes an aiohttp session follow a `HostRotation`."""

import asyncio
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import aiohttp
from aiohttp.abc import ResolveResult
from aiohttp.connector import Connection

from .host_rotation import UNAVAILABLE, Host, HostRotation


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
        except aiohttp.ClientError, OSError:
            self._rotation.failed(_host_of(request), self._address_of.get(request))
            raise
        if response.status in UNAVAILABLE:
            self._rotation.failed(_host_of(request), self._address_of.get(request))
        return response


def _host_of(request: aiohttp.ClientRequest) -> Host:
    return request.url.raw_host or "", request.url.port or 80
