"""Mocks of aiohttp, such as aioresponses, replace how every session asks. Those of clients and
workers go on reaching the nodes of a simulation.
"""

from __future__ import annotations

from typing import Any

import aiohttp
from yarl import URL

NODES = "127.0.1."  # where those of a simulation listen
ASK = aiohttp.ClientSession._request  # imported with `quorate.testing`, before a test mocks it


def reach_nodes(session: aiohttp.ClientSession) -> None:
    """Whatever a mock says."""

    async def ask(method: str, url: Any, **options: Any) -> aiohttp.ClientResponse:
        is_node = (URL(url).host or "").startswith(NODES)
        chosen = ASK if is_node else type(session)._request
        return await chosen(session, method, url, **options)

    object.__setattr__(session, "_request", ask)
