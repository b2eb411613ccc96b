"""A bounded set of accepted connections that have not yet authenticated.

When the set is full, the oldest connection of the source with the most connections is evicted. A
flood from a few addresses thus evicts only its own connections, and members can still connect.
"""

from __future__ import annotations

import ipaddress
from typing import Generic, TypeVar

PENDING_MAX = 64

T = TypeVar("T")


def source_of(address: str) -> str:
    """Return the source that an address counts as: its IPv4 address or its IPv6 /64 network."""
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.ipv4_mapped is not None:
            return str(ip.ipv4_mapped)
        return str(ipaddress.IPv6Network((ip, 64), strict=False))
    return str(ip)


class PendingConnections(Generic[T]):
    def __init__(self, limit: int = PENDING_MAX) -> None:
        self._limit = limit
        self._sources: dict[str, dict[T, None]] = {}
        self._source_of: dict[T, str] = {}

    def __len__(self) -> int:
        return len(self._source_of)

    def all(self) -> list[T]:
        return list(self._source_of)

    def add(self, connection: T, source: str) -> T | None:
        """Add a connection. If that exceeds the limit, return the evicted connection to close."""
        self._source_of[connection] = source
        self._sources.setdefault(source, {})[connection] = None
        if len(self._source_of) <= self._limit:
            return None
        most = max(self._sources.values(), key=len)
        oldest = next(iter(most))
        self.remove(oldest)
        return oldest

    def remove(self, connection: T) -> None:
        """Remove a connection if it is present."""
        source = self._source_of.pop(connection, None)
        if source is None:
            return
        siblings = self._sources[source]
        del siblings[connection]
        if not siblings:
            del self._sources[source]
