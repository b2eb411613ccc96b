"""A client for the Kubernetes API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from ..shared_http_client import HttpApi, Query, Reply, lines_of, reply_of, wait_as_asked
from .credentials import Access, RenewingToken

WATCH_SECONDS = 300
WATCH_PAUSE_SECONDS = 1.0  # After a watch that delivered nothing.


class KubernetesApi(HttpApi):
    """The client for one namespace."""

    engine = "Kubernetes"
    passing = (401, 500, *HttpApi.passing)  # 401: the token may just have been rotated.

    def __init__(self, access: Access, namespace: str = "") -> None:
        super().__init__(access.url, access.token, access.tls)
        self._access = access
        self.namespace = namespace or access.namespace
        self.where = f"{access.url}/{self.namespace}"
        self.jobs = f"/apis/batch/v1/namespaces/{self.namespace}/jobs"
        self.pods = f"/api/v1/namespaces/{self.namespace}/pods"

    def connection_options(self) -> dict[str, Any]:
        access = self._access
        renewed = access.token.tls if isinstance(access.token, RenewingToken) else None
        options = {"proxy": access.proxy, "ssl": renewed}
        if access.tls is not None:
            options["server_hostname"] = access.server_name
        return {name: value for name, value in options.items() if value is not None}

    def unauthorized(self) -> None:
        if isinstance(self._access.token, RenewingToken):
            self._access.token.expire()

    async def watch(self, path: str, query: Query) -> AsyncGenerator[Any]:
        """Yields change events. When it ends, the caller has to list the objects again.

        A watch that fails ends after a pause, so the caller falls back to polling."""
        watching = {**query, "watch": "1", "timeoutSeconds": WATCH_SECONDS}
        has_delivered = False
        async with self.open("GET", path, query=watching) as answer:
            if answer.status != 200:
                await wait_as_asked(answer)
            else:
                async for line in lines_of(answer, is_final=False):
                    event = msgspec.json.decode(line)
                    if event["type"] == "ERROR":
                        break
                    if event["type"] != "BOOKMARK":
                        has_delivered = True
                        yield event
        if not has_delivered:
            await asyncio.sleep(WATCH_PAUSE_SECONDS)

    @asynccontextmanager
    async def log(self, pod: str, query: Query) -> AsyncIterator[AsyncIterator[bytes] | Reply]:
        """Provides the lines of a pod's log, or the error response."""
        async with self.open("GET", f"{self.pods}/{pod}/log", query=query) as answer:
            if answer.status == 200:
                yield lines_of(answer, is_final="follow" not in query)
            else:
                reply = await reply_of(answer)
                await wait_as_asked(answer)
                yield reply
