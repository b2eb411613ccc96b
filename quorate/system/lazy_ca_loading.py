"""Imports aiohttp without loading the system's CA certificates until the first HTTPS connection.

aiohttp loads them twice on import, which costs every process 60 ms and 2.5 MiB. Import this module
before aiohttp. It has no effect if aiohttp is already imported.

Only a node's own program imports this module. It changes the context that all users of aiohttp
share, so a process that runs an application's code must not import it.
"""

import asyncio
import ssl
import threading
from typing import Any

_unloaded_contexts: list[_LazyContext] = []


class _LazyContext(ssl.SSLContext):
    """An SSL context that loads the certificates on first use, and then becomes a plain context."""

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self.complete().wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        return self.complete().wrap_socket(*args, **options)

    def complete(self) -> ssl.SSLContext:
        context: ssl.SSLContext = self
        context.set_default_verify_paths()
        context.__class__ = ssl.SSLContext
        _unloaded_contexts.clear()
        return context


async def read_certificates() -> None:
    """Loads the deferred certificates in a thread, so that connecting does not block the loop."""
    for context in _unloaded_contexts.copy():
        await asyncio.to_thread(context.complete)


def _load_aiohttp() -> None:
    load_certificates, importing_thread = (
        ssl.SSLContext.set_default_verify_paths,
        threading.get_ident(),
    )

    def defer_loading(context: ssl.SSLContext) -> None:
        if (
            threading.get_ident() != importing_thread
        ):  # Another thread's context must load them now.
            load_certificates(context)
        elif context.verify_mode != ssl.CERT_NONE:
            context.__class__ = _LazyContext
            _unloaded_contexts.append(context)  # type: ignore[arg-type]

    ssl.SSLContext.set_default_verify_paths = defer_loading  # type: ignore
    try:
        import aiohttp  # noqa: F401
    finally:
        del ssl.SSLContext.set_default_verify_paths  # This restores the inherited method.


if ssl.SSLContext.__module__ == "ssl":  # truststore and gevent replace the class.
    _load_aiohttp()
