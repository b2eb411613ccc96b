"""Resolves host names without blocking the event loop or its shared thread pool.

An unresponsive DNS server ties up one thread per name, not one per attempt. Meanwhile the last
successful result is used, so links can reconnect during a DNS outage.
"""

import asyncio
import contextlib
import ipaddress
import socket
import threading

CACHED_TIMEOUT_S = 0.5  # The longest wait for DNS when a cached result exists.


def static_addresses(host: str) -> list[str] | None:
    if host == "localhost":
        return ["127.0.0.1", "::1"]
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return [host]


class Resolver:
    """A caching DNS resolver for use on one event loop."""

    def __init__(self) -> None:
        self._pending_lookups: dict[str, asyncio.Future[list[str]]] = {}
        self._cache: dict[str, list[str]] = {}

    async def addresses(self, host: str) -> list[str]:
        """Return the host's addresses. Raises OSError if the lookup fails and nothing is cached."""
        static = static_addresses(host)
        if static is not None:
            return static
        lookup = self._pending_lookups.get(host) or self._start_lookup(host)
        cached = self._cache.get(host)
        try:
            async with asyncio.timeout(CACHED_TIMEOUT_S if cached else None):
                await asyncio.wait((lookup,))  # `shield` logs errors that come after the timeout
                return lookup.result()
        except OSError, TimeoutError:
            if cached is None:
                raise
            return cached

    def _start_lookup(self, host: str) -> asyncio.Future[list[str]]:
        loop = asyncio.get_running_loop()
        lookup: asyncio.Future[list[str]] = loop.create_future()
        lookup.add_done_callback(lambda done: self._on_lookup_done(host, done))
        self._pending_lookups[host] = lookup

        def finish(addresses: list[str], error: OSError | None) -> None:
            if lookup.done():
                return
            if error is not None:
                lookup.set_exception(error)
            else:
                lookup.set_result(addresses)

        def work() -> None:
            addresses: list[str] = []
            failure: OSError | None = None
            try:
                addresses = look_up(host)
            except OSError as error:
                failure = error
            except UnicodeError as error:  # The name is not valid for DNS.
                failure = OSError(f"{host!r} is not a host name: {error}")
            with contextlib.suppress(RuntimeError):  # the loop is gone
                loop.call_soon_threadsafe(finish, addresses, failure)

        # A daemon thread, because a hung lookup in a pool would block the process from exiting.
        threading.Thread(target=work, name=f"resolve {host}", daemon=True).start()
        return lookup

    def _on_lookup_done(self, host: str, lookup: asyncio.Future[list[str]]) -> None:
        del self._pending_lookups[host]
        if not lookup.cancelled() and lookup.exception() is None:
            self._cache[host] = lookup.result()


def look_up(host: str) -> list[str]:
    infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(info[4][0]) for info in infos))
