"""/v1/snippets: texts that jobs are made from."""

from __future__ import annotations

from typing import Any

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.pagination import row_named_in_url
from cluster.machine.snippets import DeleteSnippet, PutSnippet, Snippet, snippets
from cluster.services.access.named_rows import page_of_rows
from cluster.services.access.proposing import propose
from cluster.services.access.role_permissions import OPERATE_TENANT, READ_TENANT
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.base.times import time_field
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import Label
from quorate.wire.snippets import SnippetRequest, SnippetView

routes = Routes("snippets")
ONE: dict[str, Any] = {"path": "/v1/snippets/{name}", "path_parameters": {"name": Label}}


def _answer(row: Snippet) -> SnippetView:
    return SnippetView(without_tenant(row.name), row.text, row.version, time_field(row.changed_ms))


def _find(call: ApiRequest[Any, Any]) -> SnippetView:
    return _answer(row_named_in_url(call, snippets(call.node.raft.state)))


@routes.add("GET", "/v1/snippets", "List the snippets by name", need=READ_TENANT)
async def list_snippets(call: ApiRequest[None, NamesQuery]) -> Page[SnippetView]:
    return await page_of_rows(call, snippets(call.node.raft.state), _answer)


@routes.add("GET", summary="Show a snippet", need=READ_TENANT, **ONE)
async def get_snippet(call: ApiRequest[None, ReadQuery]) -> SnippetView:
    return _find(call)


@routes.add("PUT", summary="Create a snippet, or set all of it", need=OPERATE_TENANT, **ONE)
async def put_snippet(call: ApiRequest[SnippetRequest, Query]) -> SnippetView:
    await propose(call.node, PutSnippet(Snippet(with_tenant(call.path("name")), call.body.text)))
    return _find(call)


@routes.add("DELETE", summary="Delete a snippet", need=OPERATE_TENANT, **ONE)
async def delete_snippet(call: ApiRequest[None, Query]) -> None:
    await propose(call.node, DeleteSnippet(with_tenant(call.path("name"))))
