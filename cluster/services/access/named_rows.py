"""Finds and lists the named resources of the caller's tenant."""

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.command_results import Rejected
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import problem_from_rejection
from cluster.services.base.pagination import (
    NamesQuery,
    page_by_name,
)
from quorate.wire.base import Page


async def page_of_rows[A](
    node: NodeParts, query: NamesQuery, table: NamedTable[Any], to_view: Callable[[Any], A]
) -> Page[A]:
    """Returns one page of a table that is keyed by name, limited to the caller's tenant."""

    def find(after: str, limit: int) -> YieldingSearch[list[Any]]:
        yield
        return table.page(PRINCIPAL.get().prefix, after, limit)

    return Page(*await page_by_name(node, query, find, lambda row: row.name, to_view))


def named_row[R: Struct](name: str, table: NamedTable[R]) -> R:
    """Returns the row that the caller knows by this name. Raises ProblemError if there is none."""
    row = table.find(with_tenant(name))
    if row is None:
        raise problem_from_rejection(Rejected.UNKNOWN, about=table)
    return row
