"""Stores, shows and deletes snippets: texts that jobs are made from."""

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.snippets.commands import DeleteSnippet, PutSnippet
from cluster.machine.stored.snippets.rows import Snippet
from cluster.machine.stored.snippets.tables import Snippets
from cluster.services.access.named_rows import named_row, page_of_rows
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.times import time_field
from quorate.wire.base import Page
from quorate.wire.snippets import SnippetRequest, SnippetView


def _view(row: Snippet) -> SnippetView:
    return SnippetView(without_tenant(row.name), row.text, row.version, time_field(row.changed_ms))


async def list_snippets(node: NodeParts, query: NamesQuery) -> Page[SnippetView]:
    return await page_of_rows(node, query, node.raft.state.tables[Snippets], _view)


def get_snippet(node: NodeParts, name: str) -> SnippetView:
    return _view(named_row(name, node.raft.state.tables[Snippets]))


async def put_snippet(node: NodeParts, name: str, request: SnippetRequest) -> SnippetView:
    await propose(node, PutSnippet(Snippet(with_tenant(name), request.text)))
    return get_snippet(node, name)


async def delete_snippet(node: NodeParts, name: str) -> None:
    await propose(node, DeleteSnippet(with_tenant(name)))
