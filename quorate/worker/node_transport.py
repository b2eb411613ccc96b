"""The worker's HTTP transport, which accepts only a node's own response as an answer.

A proxy that reloads, limits requests or shows a maintenance page can send any status. Such a
response says nothing about a job or a worker, so it counts as an outage.
"""

import asyncio
from typing import Any

from ..clients.connection.host_rotation import UNAVAILABLE
from ..clients.connection.http1 import Response
from ..clients.transport import Transport
from ..errors import PayloadTooLarge, Unavailable

PROBLEM_TYPE_PREFIX = b'"urn:quorate:problem:'
BRIEF_TRIES = 3
PAUSE_SECONDS = 0.2
TOO_LARGE = 413


class ProxyAnswered(Unavailable):
    """The response did not come from a node."""


class NodeTransport(Transport):
    """A transport that repeats a request while a proxy answers in place of a node."""

    acts_for_jobs = False  # One request of the worker may concern the jobs of several tenants.

    async def request(self, *args: Any, **options: Any) -> Response:
        """Like `Transport.request`. Raises ProxyAnswered once `retry_seconds` have passed."""
        now = asyncio.get_running_loop().time
        deadline = now() + self.effective_retry_seconds
        while True:
            try:
                return await self.request_briefly(*args, **options)
            except ProxyAnswered:
                if now() >= deadline:
                    raise

    async def request_briefly(self, *args: Any, **options: Any) -> Response:
        """Like `request`, but raises ProxyAnswered after a few tries. If all of them exceeded a
        proxy's size limit, it raises PayloadTooLarge, because that body can never reach a node."""
        refusals: list[ProxyAnswered] = []
        while len(refusals) < BRIEF_TRIES:
            try:
                return await super().request(*args, **options)
            except ProxyAnswered as refusal:
                refusals.append(refusal)
                if self._on_trouble is not None:
                    self._on_trouble(refusal.message)
                await self.pause(PAUSE_SECONDS, refusal)
        if all(refusal.status == TOO_LARGE for refusal in refusals):
            raise PayloadTooLarge(
                "the request is too large for a proxy in front of the nodes: raise the proxy's "
                "limit (client_max_body_size in nginx)",
                status=TOO_LARGE,
            )
        raise refusals[-1]

    def _check_sender(self, node: str, response: Response) -> None:
        if response.status in (204, 304, *UNAVAILABLE):  # The base class retries an outage.
            return
        if response.status < 300:
            is_from_node = "json" in response.headers.get("Content-Type", "")
        else:
            is_from_node = PROBLEM_TYPE_PREFIX in response.body
        if not is_from_node:
            self._switch_from(node, is_silent=False)
            raise ProxyAnswered(
                f"a proxy or another server answered in place of the node at {node}, with HTTP "
                f"status {response.status}: check the address and the proxy's rules",
                status=response.status,
            )
