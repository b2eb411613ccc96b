"""Writes requests that got 401 or 403 to the node's log, at a bounded rate."""

import asyncio
import logging
import re

from aiohttp import web

from cluster.api.http.api_key_headers import request_api_key
from cluster.services.access.principals import KEY_PREFIX

log = logging.getLogger("quorate.access")

REFUSAL_STATUSES = (401, 403)
WINDOW_S = 60.0
LINES_MAX = 20  # in one window

_match_key_id = re.compile(KEY_PREFIX + r"([0-9a-f]{1,16})_").match


def claimed_key_id(credential: str) -> str:
    """Returns the id in a text that looks like an API key, or "". The key may be invalid."""
    found = _match_key_id(credential)
    return found[1] if found else ""


def route_of(request: web.Request) -> str | None:
    """Returns the pattern of the request's route. Unlike the path, it never has a secret."""
    resource = request.match_info.route.resource
    return None if resource is None else resource.canonical


class RefusalLog:
    """Logs each distinct refusal once in a window, so that a client in a retry loop does not hide
    other clients. One more line counts the refusals that were left out."""

    def __init__(self) -> None:
        self._logged: set[str] = set()
        self._left_out = 0
        self._timer: asyncio.TimerHandle | None = None

    def record(self, request: web.Request, status: int) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(WINDOW_S, self._end_window)
        key_id = claimed_key_id(request_api_key(request.headers)) or "none"
        route = route_of(request) or "(no route)"
        text = f"{request.method:.20} {route} from {request.remote} with {status}, key id: {key_id}"
        if text in self._logged or len(self._logged) >= LINES_MAX:
            self._left_out += 1
            return
        self._logged.add(text)
        log.info("refused %s", text)

    async def close(self, app: web.Application) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._end_window()

    def _end_window(self) -> None:
        if self._left_out:
            log.info(
                "refused %d more requests with 401 or 403 in the last minute; the setting "
                "access_log_file records every request",
                self._left_out,
            )
        self._logged.clear()
        self._left_out = 0
        self._timer = None
