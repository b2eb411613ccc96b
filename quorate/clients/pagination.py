"""Iterators over the API's cursor-paginated lists."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from .response_types import Page, read
from .transport import Transport


async def paginate[T](page_at: Callable[[str | None], Awaitable[Page[T]]]) -> AsyncIterator[T]:
    """Yields the items of all pages. `page_at(cursor)` fetches a page; None means the first."""
    cursor: str | None = None
    while True:
        page = await page_at(cursor)
        for item in page.items:
            yield item
        cursor = page.next_cursor
        if cursor is None:
            return


def iter_items[T](
    transport: Transport, path: str, pages: type[Page[T]], **params: Any
) -> AsyncIterator[T]:
    """Yields every item of the paginated list at `path`."""

    async def page_at(cursor: str | None) -> Page[T]:
        response = await transport.request("GET", path, params={**params, "cursor": cursor})
        return read(response.body, pages)

    return paginate(page_at)
