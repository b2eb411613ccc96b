"""Imports aiohttp without loading the system's CA certificates until the first HTTPS connection.

aiohttp loads them twice on import, which costs every process 60 ms and 2.5 MiB. Import this module
before aiohttp. It has no effect if aiohttp is already imported.
"""

from __future__ import annotations

import asyncio
import ssl
import threading
from typing import Any

_incomplete: list[_Late] = []


class _Late(ssl.SSLContext):
    """An SSL context that loads the certificates on first use, and then becomes a plain context."""

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self.complete().wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        return self.complete().wrap_socket(*args, **options)

    def complete(self) -> ssl.SSLContext:
        context: ssl.SSLContext = self
        context.set_default_verify_paths()
        context.__class__ = ssl.SSLContext
        _incomplete.clear()
        return context


async def read_certificates() -> None:
    """Loads the deferred certificates in a thread, so that connecting does not block the loop."""
    for context in _incomplete.copy():
        await asyncio.to_thread(context.complete)


def _load_aiohttp() -> None:
    read, here = ssl.SSLContext.set_default_verify_paths, threading.get_ident()

    def read_later(context: ssl.SSLContext) -> None:
        if threading.get_ident() != here:  # Another thread's context must load them now.
            read(context)
        elif context.verify_mode != ssl.CERT_NONE:
            context.__class__ = _Late
            _incomplete.append(context)  # type: ignore[arg-type]

    ssl.SSLContext.set_default_verify_paths = read_later  # type: ignore
    try:
        import aiohttp  # noqa: F401
    finally:
        del ssl.SSLContext.set_default_verify_paths  # This restores the inherited method.


_load_aiohttp()
