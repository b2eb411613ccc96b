"""Lets clients and workers reach simulated nodes while a library such as aioresponses mocks the
requests of every aiohttp session."""

from typing import Any

import aiohttp
from yarl import URL

NODE_IP_PREFIX = "127.0.1."  # The address prefix of simulated nodes.
ASK = aiohttp.ClientSession._request  # Saved at import, before a test can mock it.


def bypass_mocks_for_nodes(session: aiohttp.ClientSession) -> None:
    """Makes the session's requests to simulated nodes bypass any mock."""

    async def request(method: str, url: Any, **options: Any) -> aiohttp.ClientResponse:
        is_node = (URL(url).host or "").startswith(NODE_IP_PREFIX)
        send = ASK if is_node else type(session)._request
        return await send(session, method, url, **options)

    object.__setattr__(session, "_request", request)
