"""/v1/hooks: inbound webhooks. Each delivery starts one job.

The sender gets 200 once a majority of the nodes has the job on disk, and also for a repeated
delivery. A delivery that starts no job is counted with its reason, whether it is refused or gets
200.
"""

from typing import Annotated, Any

import msgspec
from aiohttp import web

from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ENCRYPTION, NODE_PARTS, ApiRequest, Routes, respond
from cluster.services.access.role_permissions import OPEN, OPERATE_TENANT, READ_TENANT
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.hooks import webhooks as service
from quorate.wire.base import Page
from quorate.wire.hooks import HookDelivery, HookRequest, HookView
from quorate.wire.parsing.encoded_attributes import HOOK_TAG
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX, AddressName

routes = Routes("hooks", cells=Cells.NAMED)
# The name must fit into the tag that each job gets.
NewName = Annotated[
    AddressName, msgspec.Meta(min_length=1, max_length=LABEL_CHARACTERS_MAX - len(HOOK_TAG))
]
ITEM_ROUTE: dict[str, Any] = {"path": "/v1/hooks/{name}", "path_parameters": {"name": AddressName}}


@routes.add("GET", "/v1/hooks", "List the hooks by name", need=READ_TENANT)
async def list_hooks(call: ApiRequest[None, NamesQuery]) -> Page[HookView]:
    return await service.list_hooks(call.node, call.query)


@routes.add("GET", summary="Show a hook", need=READ_TENANT, **ITEM_ROUTE)
async def get_hook(call: ApiRequest[None, ReadQuery]) -> HookView:
    return service.get_hook(call.node, call.path("name"))


@routes.add(
    "PUT",
    summary="Create or replace a hook",
    need=OPERATE_TENANT,
    path=ITEM_ROUTE["path"],
    path_parameters={"name": NewName},
)
async def put_hook(call: ApiRequest[HookRequest, Query]) -> HookView:
    return await service.put_hook(
        call.node, call.path("name"), call.body, call.request.app[ENCRYPTION]
    )


@routes.add("DELETE", summary="Delete a hook", need=OPERATE_TENANT, **ITEM_ROUTE)
async def delete_hook(call: ApiRequest[None, Query]) -> None:
    await service.delete_hook(call.node, call.path("name"))


def _count_refusal(request: web.Request, problem: ProblemError) -> None:
    """Counts every error response, including those that are raised before the handler runs."""
    service.count_refusal(request.app[NODE_PARTS], request.match_info["name"], problem)


@routes.add(
    "POST",
    summary="Receive a signed webhook delivery",
    need=OPEN,
    decodes=False,
    answer=HookDelivery,
    decompresses=True,
    on_refusal=_count_refusal,
    problems=("unknown_hook", "unauthorized", "payload_too_large", "validation"),
    **ITEM_ROUTE,
)
async def deliver(call: ApiRequest[None, Query]) -> web.Response:
    """Starts a job, unless this delivery did so before. If that job has failed for good, it runs
    again. The body may be compressed with gzip or deflate. Slack's commands and interactions get an
    empty response body."""
    outcome, wants_empty_reply = await service.deliver(
        call.node, call.path("name"), call.request.headers, call.raw, call.request.app[ENCRYPTION]
    )
    if wants_empty_reply:
        return web.Response()
    return respond(escape_plaintext(encode_json(outcome)))
