"""Detects a node that closes connections because it expects HTTPS and was contacted over HTTP."""

from __future__ import annotations

import asyncio
import socket
import ssl

from yarl import URL

from .sync_async_bridge import is_blocking

PROBE_SECONDS = 1.0


async def speaks_tls(node: str) -> bool:
    """Returns whether the node at an `http` URL accepts a TLS handshake. No data is sent, so the
    certificate is not verified."""
    url = URL(node)
    if url.scheme != "http" or url.host is None:
        return False
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        if is_blocking():
            with socket.create_connection((url.host, url.port or 80), PROBE_SECONDS) as plain:
                context.wrap_socket(plain).close()
            return True
        async with asyncio.timeout(PROBE_SECONDS):
            _, writer = await asyncio.open_connection(url.host, url.port, ssl=context)
    except (OSError, TimeoutError):  # A plain HTTP server fails the handshake.
        return False
    writer.close()
    return True
