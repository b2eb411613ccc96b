"""Finds and lists the named resources of the caller's tenant."""

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Any

from msgspec import Struct

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.named_resources import NamedTable
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import problem_from_rejection
from cluster.services.base.list_search import yielding
from cluster.services.base.pagination import (
    NamesQuery,
    page_by_name,
)
from quorate.wire.base import Page


async def page_of_rows[A](
    node: NodeParts, query: NamesQuery, table: NamedTable[Any], to_view: Callable[[Any], A]
) -> Page[A]:
    """Returns one page of a table that is keyed by name, limited to the caller's tenant."""
    find = yielding(partial(table.page, PRINCIPAL.get().prefix))
    return Page(*await page_by_name(node, query, find, attrgetter("name"), to_view, visible_name))


def visible_name(row: Any) -> str:
    return without_tenant(row.name)


def named_row[R: Struct](name: str, table: NamedTable[R]) -> R:
    """Returns the row that the caller knows by this name. Raises ProblemError if there is none."""
    row = table.find(with_tenant(name))
    if row is None:
        raise problem_from_rejection(Rejected.UNKNOWN, about=table)
    return row
