"""Helpers that look up resources by name and return lists of them in pages."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, Any, TypeVar

from msgspec import Meta, Struct

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.tenant_name_prefixes import with_tenant
from cluster.api.endpoint_framework import ApiRequest, ReadQuery
from cluster.api.errors import problem_from_rejection
from cluster.api.jobs.lookup_and_listing import items_fitting_page, make_cursor, parse_cursor
from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.command_results import Rejected
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX

T = TypeVar("T")
A = TypeVar("A")
R = TypeVar("R", bound=Struct)

UNPAGED_LIMIT = 10_000

CURSOR_CHARACTERS_MAX = 6 * LABEL_CHARACTERS_MAX  # A character takes up to 4 bytes, before base64.


class NamesQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the previous page. Without `limit`, as many items are listed
    as fit in one response."""

    limit: Annotated[int, Meta(ge=1, le=500)] | None = None
    cursor: Annotated[str, Meta(max_length=CURSOR_CHARACTERS_MAX)] = ""


async def collect_in_slices(services: Services, answers: Iterable[T]) -> list[T]:
    """Collects an unpaged list, and lets other tasks run between its items."""
    items, slicer = list[T](), TimeSlicer(services.clock)
    for each in answers:
        items.append(each)
        await slicer.step()
    return items


async def page_by_name(
    services: Services,
    query: NamesQuery,
    find: Callable[[str, int], YieldingSearch[list[T]]],
    name_of: Callable[[T], str],
    to_view: Callable[[T], A],
) -> tuple[list[A], str | None]:
    """Returns one page and the cursor of the next. `find(after, n)` searches for n items after a
    name. Raises ProblemError for an invalid cursor."""
    after = parse_cursor(query.cursor, b"n", bytes.decode) if query.cursor else ""
    limit = query.limit or UNPAGED_LIMIT
    found = await TimeSlicer(services.clock).run(find(after, limit + 1))
    items = await items_fitting_page(services, map(to_view, found[:limit]))
    if len(items) == len(found):
        return items, None
    return items, make_cursor(b"n" + name_of(found[len(items) - 1]).encode())


async def page_of_rows(
    call: ApiRequest[None, NamesQuery], table: NamedTable[Any], to_view: Callable[[Any], A]
) -> Page[A]:
    """Returns one page of a table that is keyed by name, limited to the caller's tenant."""

    def find(after: str, limit: int) -> YieldingSearch[list[Any]]:
        yield
        return table.page(PRINCIPAL.get().prefix, after, limit)

    return Page(*await page_by_name(call.services, call.query, find, lambda row: row.name, to_view))


def row_named_in_url(call: ApiRequest[Any, Any], table: NamedTable[R]) -> R:
    """Returns the row whose name is in the URL. Raises ProblemError if there is none."""
    row = table.find(with_tenant(call.path("name")))
    if row is None:
        raise problem_from_rejection(Rejected.UNKNOWN, about=table)
    return row
