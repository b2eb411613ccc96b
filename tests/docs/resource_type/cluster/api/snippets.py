"""/v1/snippets: texts that jobs are made from."""

from typing import Any

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services import snippets as service
from cluster.services.access.role_permissions import OPERATE_TENANT, READ_TENANT
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import Label
from quorate.wire.snippets import SnippetRequest, SnippetView

routes = Routes("snippets")
ONE: dict[str, Any] = {"path": "/v1/snippets/{name}", "path_parameters": {"name": Label}}


@routes.add("GET", "/v1/snippets", "List the snippets by name", need=READ_TENANT)
async def list_snippets(call: ApiRequest[None, NamesQuery]) -> Page[SnippetView]:
    return await service.list_snippets(call.node, call.query)


@routes.add("GET", summary="Show a snippet", need=READ_TENANT, **ONE)
async def get_snippet(call: ApiRequest[None, ReadQuery]) -> SnippetView:
    return service.get_snippet(call.node, call.path("name"))


@routes.add("PUT", summary="Create a snippet, or set all of it", need=OPERATE_TENANT, **ONE)
async def put_snippet(call: ApiRequest[SnippetRequest, Query]) -> SnippetView:
    return await service.put_snippet(call.node, call.path("name"), call.body)


@routes.add("DELETE", summary="Delete a snippet", need=OPERATE_TENANT, **ONE)
async def delete_snippet(call: ApiRequest[None, Query]) -> None:
    await service.delete_snippet(call.node, call.path("name"))
