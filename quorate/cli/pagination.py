"""Reads paginated lists from the API."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from .options import UsageError

if TYPE_CHECKING:
    from ..clients.client import Client

PAGE = 500  # The largest page that a node returns.


async def first_of(
    client: Client, path: str, filters: Mapping[str, Any], limit: int
) -> list[dict[str, Any]]:
    """Returns the first `limit` items of the list at `path`."""
    items: list[dict[str, Any]] = []
    cursor: str | None = None
    if limit < 1:
        raise UsageError("--limit must be at least 1")
    while len(items) < limit:
        params = {**filters, "limit": min(limit - len(items), PAGE), "cursor": cursor}
        page = await client.transport.json("GET", path, params=params)
        items += page["items"]
        cursor = page.get("next_cursor")
        if not cursor or not page["items"]:
            break
    return items[:limit]


async def all_of(client: Client, path: str, **params: int) -> list[dict[str, Any]]:
    """Returns all items of the list at `path`."""
    from ..clients.pagination import items_of
    from ..wire.base import Page

    pages = Page[dict[str, Any]]
    return [item async for item in items_of(client.transport, path, pages, **params)]
