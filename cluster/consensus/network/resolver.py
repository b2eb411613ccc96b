"""Resolves host names without blocking the event loop or its shared thread pool.

An unresponsive DNS server ties up one thread per name, not one per attempt. Meanwhile the last
successful result is used, so links can reconnect during a DNS outage.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import threading

CACHED_TIMEOUT_S = 0.5  # The longest wait for DNS when a cached result exists.


def known_without_asking(host: str) -> list[str] | None:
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
        self._asked: dict[str, asyncio.Future[list[str]]] = {}
        self._found: dict[str, list[str]] = {}

    async def addresses(self, host: str) -> list[str]:
        """Return the host's addresses. Raises OSError if the lookup fails and nothing is cached."""
        known = known_without_asking(host)
        if known is not None:
            return known
        answer = self._asked.get(host) or self._ask(host)
        older = self._found.get(host)
        try:
            async with asyncio.timeout(CACHED_TIMEOUT_S if older else None):
                await asyncio.wait((answer,))  # `shield` logs errors that come after the timeout
                return answer.result()
        except (OSError, TimeoutError):
            if older is None:
                raise
            return older

    def _ask(self, host: str) -> asyncio.Future[list[str]]:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[list[str]] = loop.create_future()
        answer.add_done_callback(lambda done: self._answered(host, done))
        self._asked[host] = answer

        def finish(found: list[str], error: OSError | None) -> None:
            if answer.done():
                return
            if error is not None:
                answer.set_exception(error)
            else:
                answer.set_result(found)

        def work() -> None:
            found: list[str] = []
            failure: OSError | None = None
            try:
                found = look_up(host)
            except OSError as error:
                failure = error
            except UnicodeError as error:  # The name is not valid for DNS.
                failure = OSError(f"{host!r} is not a host name: {error}")
            with contextlib.suppress(RuntimeError):  # the loop is gone
                loop.call_soon_threadsafe(finish, found, failure)

        # A daemon thread, because a hung lookup in a pool would block the process from exiting.
        threading.Thread(target=work, name=f"resolve {host}", daemon=True).start()
        return answer

    def _answered(self, host: str, answer: asyncio.Future[list[str]]) -> None:
        del self._asked[host]
        if not answer.cancelled() and answer.exception() is None:
            self._found[host] = answer.result()


def look_up(host: str) -> list[str]:
    infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(info[4][0]) for info in infos))
