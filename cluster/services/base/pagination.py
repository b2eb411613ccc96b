"""Cursors, and the pages of lists."""

import base64
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Annotated

from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import (
    ProblemError,
)
from cluster.services.base.list_search import Find, SearchText, searched
from cluster.services.base.parameters import ReadQuery
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX

UNPAGED_LIMIT = 10_000

CURSOR_CHARACTERS_MAX = 6 * LABEL_CHARACTERS_MAX  # A character takes up to 4 bytes, before base64.
PAGE_BYTES_MAX = 4 << 20  # limits the payloads and results in one page


class NamesQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the previous page. Without `limit`, as many items are listed
    as fit in one response."""

    limit: Annotated[int, Meta(ge=1, le=500)] | None = None
    cursor: Annotated[str, Meta(max_length=CURSOR_CHARACTERS_MAX)] = ""
    search: SearchText = ""


async def collect_in_slices[T](node: NodeParts, answers: Iterable[T]) -> list[T]:
    """Collects an unpaged list, and lets other tasks run between its items."""
    items, slicer = list[T](), TimeSlicer(node.clock)
    for each in answers:
        items.append(each)
        await slicer.step()
    return items


async def page_by_name[T, A](
    node: NodeParts,
    query: NamesQuery,
    find: Find[str, T],
    name_of: Callable[[T], str],
    to_view: Callable[[T], A],
    text_of: Callable[[T], str],
) -> tuple[list[A], str | None]:
    """Returns one page and the cursor of the next. `find(after, n)` searches for n items after a
    name, and `text_of` gives what the query's `search` reads. Raises ProblemError for an invalid
    cursor."""
    after = parse_cursor(query.cursor, b"n", bytes.decode) if query.cursor else ""
    limit = query.limit or UNPAGED_LIMIT
    find = searched(find, query.search, name_of, text_of)
    found = await TimeSlicer(node.clock).run(find(after, limit + 1))
    items = await items_fitting_page(node, map(to_view, found[:limit]))
    if len(items) == len(found):
        return items, None
    return items, make_cursor(b"n" + name_of(found[len(items) - 1]).encode())


async def items_fitting_page[T](node: NodeParts, answers: Iterable[T]) -> list[T]:
    """Returns the leading items that fit in one page by encoded size. It serves items that can be
    large without a payload, such as a worker with thousands of tasks. It consumes `answers` lazily
    and lets other tasks run between items."""
    items, size, slicer = list[T](), 0, TimeSlicer(node.clock)
    for each in answers:
        await slicer.step()
        size += len(encode_json(each))
        if size > PAGE_BYTES_MAX and items:
            break
        items.append(each)
    return items


def make_cursor(position: bytes) -> str:
    """Encodes a list position as a page cursor. The first letter of `position` identifies its
    kind."""
    return base64.urlsafe_b64encode(position).rstrip(b"=").decode()


def parse_cursor[T](cursor: str, kind: bytes, parse: Callable[[bytes], T]) -> T:
    """Decodes a cursor of this `kind` and parses it with `parse`. Raises ProblemError if
    invalid."""
    with suppress(ValueError):
        position = base64.urlsafe_b64decode(cursor.encode() + b"=" * (-len(cursor) % 4))
        if position.startswith(kind):
            return parse(position.removeprefix(kind))
    raise ProblemError(
        "validation",
        "query parameter: this cursor is not valid; use the next_cursor of the previous page",
        pointer="/cursor",
    )
