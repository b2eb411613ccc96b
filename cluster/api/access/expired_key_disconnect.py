"""Closes streams and long polls when their API key expires or is revoked. The authentication
middleware checks a request only at its start, and such a request may last for minutes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from aiohttp import web

from cluster.api.access.principals import Keyring
from cluster.api.access.role_permissions import Need
from cluster.api.endpoint_framework import Endpoint

CHECK_INTERVAL_S = 0.5


def is_long_lived(endpoint: Endpoint) -> bool:
    """Returns whether requests to this endpoint must be closed when their key ends. Writes run to
    completion. Worker streams check their key themselves, because running jobs outlive the key."""
    return endpoint.for_client or (endpoint.method == "GET" and not endpoint.upgrade)


@contextmanager
def close_when_key_ends(
    keyring: Keyring, credential: str, need: Need, request: web.Request
) -> Iterator[None]:
    """Closes the request's connection as soon as its key no longer permits the request. The client
    learns the reason when it retries."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check_key() -> None:
        nonlocal timer
        who = keyring.holder(credential)
        if who is not None and who.may(need):
            timer = loop.call_later(CHECK_INTERVAL_S, check_key)
        elif request.transport is not None:
            request.transport.close()

    timer = loop.call_later(CHECK_INTERVAL_S, check_key)
    try:
        yield
    finally:
        timer.cancel()
