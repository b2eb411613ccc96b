"""What a node listens with for clients and workers: HTTP server and acceptor.

Opens them in one order, and closes them in the other.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection
from pathlib import Path

from aiohttp import web

from cluster.actors.services import Services
from cluster.api.access.first_key import NAME, RECOVERY, ask_for_keys, read_first_key, recover
from cluster.api.access.open_access import log_notice
from cluster.api.access.usage import SUBMISSIONS
from cluster.api.app import build_app
from cluster.api.http.acceptor import Acceptor
from cluster.api.http.tls import LOOK_S, ServerCertificate
from cluster.machine.access.keys import Key
from cluster.preflight import NodeStartError
from cluster.settings import Settings, parse_address

# Where these servers listen unless they are told otherwise, and so does a node.
WEB_SERVERS = ("uvicorn", "gunicorn", "hypercorn", "daphne", "granian")


class Serving:
    """Of one node, once."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._settings: Settings = services.settings
        self._runner: web.AppRunner | None = None
        self._acceptor: Acceptor | None = None
        self._tls: ServerCertificate | None = None
        self._look: asyncio.TimerHandle | None = None
        self._notice: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Raises NodeStartError."""
        settings = self._settings
        host, port = parse_address(settings.http, "http")
        self._tls = ServerCertificate.of(settings)
        first_key = _key_in(settings.access_key_file, NAME)
        lost = _key_in(settings.access_recovery_key_file, RECOVERY)
        app = build_app(self._services)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=settings.drain_seconds)
        await self._runner.setup()
        assert self._runner.server is not None
        self._acceptor = Acceptor(self._services, self._runner.server, app[SUBMISSIONS])
        try:
            await self._acceptor.open(host, port, self._tls)
            self._look_at_files()
            self._notice = asyncio.create_task(self._see_to_keys(first_key, lost))
        except OSError as error:
            raise NodeStartError(
                f"cannot listen on http {settings.http}: {error.strerror}; "
                "stop what uses that port or choose another with --http or QUORATE_HTTP"
            ) from error

    async def _see_to_keys(self, first: Key | None, lost: Key | None) -> None:
        if first is not None:
            await ask_for_keys(self._services, first)
        if lost is not None:
            await recover(self._services, lost)
        await log_notice(self._services)

    async def stop(self) -> None:
        """What is under way is answered. The ordinary server ends last: it gets what the others
        cannot answer any more, such as submissions after leadership was handed over."""
        if self._look is not None:
            self._look.cancel()
        if self._notice is not None:
            self._notice.cancel()
        if self._runner is None:
            return
        if self._acceptor is not None:
            await self._acceptor.close(self._settings.drain_seconds)
        await self._runner.cleanup()

    def _look_at_files(self) -> None:
        if self._tls is not None:
            self._tls.refresh()
            self._look = asyncio.get_running_loop().call_later(LOOK_S, self._look_at_files)

    @property
    def submitted_total(self) -> int:
        """Requests that fast connections have answered."""
        return self._acceptor.submitted_total if self._acceptor is not None else 0


def _key_in(file: Path | None, setting: str) -> Key | None:
    return None if file is None else read_first_key(file, setting)


def port_hint(settings: Settings, modules: Collection[str] = sys.modules.keys()) -> str | None:
    """A web server that carries a node opens its own port after the node's, and names nobody when
    that is taken. So the node says beforehand who has it."""
    server = next((name for name in WEB_SERVERS if name in modules), None)
    if server is None or settings.http != Settings().http:
        return None
    return (
        f"Quorate's API has {settings.http}, which is also where {server} listens by default: if "
        f"that finds its port in use, start it with another one, or give Quorate another address "
        "(http in its settings, or QUORATE_HTTP)"
    )
