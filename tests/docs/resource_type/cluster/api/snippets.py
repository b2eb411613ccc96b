"""/v1/snippets: texts that jobs are made from."""

from __future__ import annotations

from typing import Any

from cluster.api.access.role_permissions import OPERATE_TENANT, READ_TENANT
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.endpoint_framework import ApiRequest, Query, ReadQuery, Routes
from cluster.api.job_rendering import time_field
from cluster.api.jobs.write_route_helpers import propose
from cluster.api.pagination import NamesQuery, page_of_rows, row_named_in_url
from cluster.machine.snippets import DeleteSnippet, PutSnippet, Snippet, snippets
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import Label
from quorate.wire.snippets import SnippetRequest, SnippetView

routes = Routes("snippets")
ONE: dict[str, Any] = {"path": "/v1/snippets/{name}", "path_parameters": {"name": Label}}


def _answer(row: Snippet) -> SnippetView:
    return SnippetView(without_tenant(row.name), row.text, row.version, time_field(row.changed_ms))


def _find(call: ApiRequest[Any, Any]) -> SnippetView:
    return _answer(row_named_in_url(call, snippets(call.services.raft.state)))


@routes.add("GET", "/v1/snippets", "List the snippets by name", need=READ_TENANT)
async def list_snippets(call: ApiRequest[None, NamesQuery]) -> Page[SnippetView]:
    return await page_of_rows(call, snippets(call.services.raft.state), _answer)


@routes.add("GET", summary="Show a snippet", need=READ_TENANT, **ONE)
async def get_snippet(call: ApiRequest[None, ReadQuery]) -> SnippetView:
    return _find(call)


@routes.add("PUT", summary="Create a snippet, or set all of it", need=OPERATE_TENANT, **ONE)
async def put_snippet(call: ApiRequest[SnippetRequest, Query]) -> SnippetView:
    await propose(
        call.services, PutSnippet(Snippet(with_tenant(call.path("name")), call.body.text))
    )
    return _find(call)


@routes.add("DELETE", summary="Delete a snippet", need=OPERATE_TENANT, **ONE)
async def delete_snippet(call: ApiRequest[None, Query]) -> None:
    await propose(call.services, DeleteSnippet(with_tenant(call.path("name"))))
