"""The connections that the acceptor uses while the access log is on."""

from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

from cluster.api.access_log.entries import AccessLog, OpenEntry
from cluster.api.fast_connections.fast_connection import FastConnection
from cluster.api.http.connection_timeouts import TimeoutConnection


class LoggedConnection(TimeoutConnection):
    """`AccessLog.on_response` logs most requests. This class also logs those that are malformed or
    interrupted."""

    __slots__ = ("_access_log",)

    def __init__(self, access_log: AccessLog, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._access_log = access_log

    async def _handle_request(
        self,
        request: web.BaseRequest,
        start_time: float | None,
        request_handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
    ) -> tuple[web.StreamResponse, bool]:
        self._access_log.begin(request)
        try:
            return await super()._handle_request(request, start_time, request_handler)
        finally:
            self._access_log.end(request, None)

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if request.method == "UNKNOWN":  # aiohttp's stand-in for a malformed request
            self._access_log.end(request, resp)
        return await super().finish_response(request, resp, start_time)


class LoggedFastConnection(FastConnection):
    """Logs each request that it does not hand over to the ordinary server."""

    def __init__(self, access_log: AccessLog, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._access_log = access_log
        self._entry: OpenEntry | None = None

    def connection_lost(self, error: Exception | None) -> None:
        self._log(None)
        super().connection_lost(error)

    def _start_request(self) -> None:
        if self._entry is None and self._transport is not None:
            self._entry = self._access_log.begin_raw(self._transport, self._received)
        super()._start_request()

    def _send_response(self, response: bytes | None) -> None:
        if response is not None:
            self._log(response)
        super()._send_response(response)

    def _hand_over(self, *, is_refused: bool = False) -> None:
        self._entry = None
        super()._hand_over(is_refused=is_refused)

    def _log(self, response: bytes | None) -> None:
        if self._entry is not None:
            self._access_log.end_raw(self._entry, response)
            self._entry = None
