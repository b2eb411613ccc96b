"""Starts and stops the node's API port: the connection acceptor and the aiohttp server behind
it."""

import asyncio
import sys
from collections.abc import Callable, Collection
from pathlib import Path

from aiohttp import web

from cluster.actors.node_parts import NodeParts
from cluster.api.access_log.entries import AccessLog
from cluster.api.access_log.log_file import LogFile
from cluster.api.app import build_app
from cluster.api.auth.auth_middleware import AUTH_MIDDLEWARE
from cluster.api.auth.missing_keys import refuse_lone_node, report_missing_keys
from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.api.fast_connections.fast_routes import FAST_ROUTES
from cluster.api.http.abort_requests_on_cell_split import INTERRUPTION
from cluster.api.http.endpoint_framework import SUBMISSIONS
from cluster.api.http.tls import CHECK_INTERVAL_S, ServerCertificate
from cluster.api.workers.stream_websocket import CONNECTIONS
from cluster.machine.stored.access.rows import Key
from cluster.services.access.bootstrap_admin_key import (
    FIRST_KEY_SETTING,
    RECOVERY_KEY_SETTING,
    WORKER_KEY_SETTING,
    add_recovery_key,
    add_worker_key,
    enable_access_control,
    read_first_key,
)
from cluster.services.access.principals import Keyring
from cluster.settings import Settings, parse_address
from cluster.startup.preflight import NodeStartError, explain_bind_error

# These web servers have the same default port as a node's API.
WEB_SERVERS = ("uvicorn", "gunicorn", "hypercorn", "daphne", "granian")


class ApiServers:
    """Runs one node's API servers. An instance can be started only once."""

    def __init__(self, node: NodeParts, on_fatal: Callable[[str], None]) -> None:
        self._node = node
        self._on_fatal = on_fatal
        self._settings: Settings = node.settings
        self._runner: web.AppRunner | None = None
        self._acceptor: Acceptor | None = None
        self._access_log: AccessLog | None = None
        self._tls: ServerCertificate | None = None
        self._refresh_timer: asyncio.TimerHandle | None = None
        self._key_setup_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Open the API port. Raises NodeStartError."""
        settings = self._settings
        host, port = parse_address(settings.http, "http")
        self._tls = self._node.api_certificate = ServerCertificate.of(settings)
        if self._tls is not None:
            self._node.metrics.add_gauges(self._tls.gauges)
        first_key = _key_in(settings.access_key_file, FIRST_KEY_SETTING)
        recovery_key = _key_in(settings.access_recovery_key_file, RECOVERY_KEY_SETTING)
        worker_key = _key_in(settings.worker_key_file, WORKER_KEY_SETTING)
        _require_own_id(worker_key, first_key, recovery_key)
        app = build_app(self._node)
        app[AUTH_MIDDLEWARE].unapplied.first_key = first_key
        app[AUTH_MIDDLEWARE].unapplied.recovery_key = recovery_key
        app[AUTH_MIDDLEWARE].worker_key = worker_key
        await refuse_lone_node(self._node, app[AUTH_MIDDLEWARE].unapplied)
        if settings.access_log_file is not None:
            self._access_log = self._open_access_log(settings.access_log_file)
            app.on_response_prepare.append(self._access_log.on_response)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=settings.drain_seconds)
        await self._runner.setup()
        assert self._runner.server is not None
        self._acceptor = Acceptor(
            self._node,
            self._runner.server,
            app[SUBMISSIONS],
            app[FAST_ROUTES],
            self._access_log,
        )
        if settings.fast_paths:
            self._acceptor.enable_merging(app)
        try:
            await self._acceptor.open(host, port, self._tls)
            self._refresh_certificate()
            self._key_setup_task = asyncio.create_task(
                self._set_up_access_keys(first_key, recovery_key, worker_key)
            )
        except OSError as error:
            raise NodeStartError(
                f"cannot listen on http {settings.http}: {explain_bind_error(error, 'http')}"
            ) from error

    def _open_access_log(self, path: Path) -> AccessLog:
        try:
            file = LogFile(path)
        except OSError as error:
            raise NodeStartError(
                f"cannot open access_log_file {path}: {error.strerror}; choose a file in a folder "
                "that exists and that this user may write to"
            ) from error
        self._node.metrics.add_gauges(lambda: {"quorate_access_log_dropped": file.dropped_total})
        return AccessLog(file, Keyring.of(self._node))

    async def _set_up_access_keys(
        self, first_key: Key | None, recovery_key: Key | None, worker_key: Key | None
    ) -> None:
        if first_key is not None:
            await enable_access_control(self._node, first_key)
        await report_missing_keys(self._node, self._on_fatal)
        if recovery_key is not None:
            await add_recovery_key(self._node, recovery_key)
            assert self._runner is not None
            # The key can be revoked from now on.
            self._runner.app[AUTH_MIDDLEWARE].unapplied.recovery_key = None
        if worker_key is not None:
            await add_worker_key(self._node, worker_key)

    async def stop(self, *, at_once: bool = False) -> None:
        """Finish requests in flight and close the port. The aiohttp server stops last, because the
        fast path passes it the requests that it can no longer answer, such as submissions after a
        leadership transfer. With `at_once`, the requests are interrupted instead."""
        if self._refresh_timer is not None:
            self._refresh_timer.cancel()
        if self._key_setup_task is not None:
            self._key_setup_task.cancel()
        if self._runner is None:
            return
        if self._acceptor is not None:
            await self._acceptor.close(0 if at_once else self._settings.drain_seconds)
        if at_once:
            self._runner.app[INTERRUPTION].interrupt_all()
        await self._runner.cleanup()
        if self._access_log is not None:
            await self._access_log.file.close()

    def check_workers(self) -> None:
        """Close the connections of workers whose keys are no longer valid."""
        for connection in list(self._runner.app[CONNECTIONS]) if self._runner else ():
            connection.check_api_key()

    def _refresh_certificate(self) -> None:
        if self._tls is not None:
            self._tls.refresh()
            self._tls.warn_of_expiry()
            self._refresh_timer = asyncio.get_running_loop().call_later(
                CHECK_INTERVAL_S, self._refresh_certificate
            )

    @property
    def submitted_total(self) -> int:
        """The number of submissions that the HTTP fast path has answered."""
        return self._acceptor.submitted_total if self._acceptor is not None else 0


def _key_in(file: Path | None, setting: str) -> Key | None:
    return None if file is None else read_first_key(file, setting)


def _require_own_id(worker_key: Key | None, *admin_keys: Key | None) -> None:
    for admin_key in admin_keys:
        if worker_key is not None and admin_key is not None and admin_key.id == worker_key.id:
            raise NodeStartError(
                f"the keys in {worker_key.name} and {admin_key.name} have the same id: make the "
                "workers' key with `quorate cluster keygen FOLDER`"
            )


def port_hint(settings: Settings, modules: Collection[str] = sys.modules.keys()) -> str | None:
    """Return a warning if the node has the default port of a web server in the same process. That
    server binds its port later, and its error would not say who holds the port."""
    server = next((name for name in WEB_SERVERS if name in modules), None)
    if server is None or settings.http != Settings().http:
        return None
    return (
        f"Quorate's API has {settings.http}, which is also where {server} listens by "
        f"default: if {server} finds its port in use, start it on another port, or give "
        "Quorate another address (http in its settings, or QUORATE_HTTP)"
    )
