"""/v1/hooks: inbound webhooks. Each delivery starts one job.

The sender gets 200 once a majority of the nodes has the job on disk, and also for a repeated
delivery. A delivery that starts no job is counted with its reason, whether it is refused or gets
200.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import msgspec
from aiohttp import web

from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ENCRYPTION, NODE_PARTS, ApiRequest, Routes, respond
from cluster.machine.incoming_webhooks import (
    Hook,
    hooks,
)
from cluster.services.access.named_rows import named_row, page_of_rows
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.role_permissions import OPEN, OPERATE_TENANT, READ_TENANT
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import BODY_BYTES_MAX, Query, ReadQuery
from cluster.services.hooks import webhooks as service
from cluster.services.hooks.provider_signatures import (
    IncomingWebhook,
    VerificationError,
    VerifiedDelivery,
    verify_delivery,
)
from cluster.services.hooks.triggered_jobs import (
    decode_triggered_job,
    decrypted,
    submitting_principal,
)
from cluster.services.hooks.webhook_body_parsing import decompressed
from cluster.services.hooks.webhooks import HookCountsByName
from quorate.wire.base import Page
from quorate.wire.hooks import HookDelivery, HookRequest, HookView
from quorate.wire.parsing.encoded_attributes import HOOK_TAG
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX, AddressName

REFUSAL_PREFIX = "this delivery is refused: "
INLINE_BYTES_MAX = 64 << 10  # Larger bodies are checked and parsed in a thread.

routes = Routes("hooks", cells=Cells.NAMED)
# The name must fit into the tag that each job gets.
NewName = Annotated[
    AddressName, msgspec.Meta(min_length=1, max_length=LABEL_CHARACTERS_MAX - len(HOOK_TAG))
]
ITEM_ROUTE: dict[str, Any] = {"path": "/v1/hooks/{name}", "path_parameters": {"name": AddressName}}


@routes.add("GET", "/v1/hooks", "List the hooks by name", need=READ_TENANT)
async def list_hooks(call: ApiRequest[None, NamesQuery]) -> Page[HookView]:
    table = hooks(call.node.raft.state)
    return await page_of_rows(
        call.node, call.query, table, lambda row: service.hook_view(call.node, row)
    )


@routes.add("GET", summary="Show a hook", need=READ_TENANT, **ITEM_ROUTE)
async def get_hook(call: ApiRequest[None, ReadQuery]) -> HookView:
    return service.hook_view(call.node, named_row(call.path("name"), hooks(call.node.raft.state)))


@routes.add(
    "PUT",
    summary="Create or replace a hook",
    need=OPERATE_TENANT,
    path=ITEM_ROUTE["path"],
    path_parameters={"name": NewName},
)
async def put_hook(call: ApiRequest[HookRequest, Query]) -> HookView:
    return await service.put_hook(
        call.node,
        call.path("name"),
        with_tenant(call.path("name")),
        call.body,
        call.request.app[ENCRYPTION],
    )


@routes.add("DELETE", summary="Delete a hook", need=OPERATE_TENANT, **ITEM_ROUTE)
async def delete_hook(call: ApiRequest[None, Query]) -> None:
    await service.delete_hook(call.node, with_tenant(call.path("name")))


def _count_refusal(request: web.Request, problem: ProblemError) -> None:
    """Counts every error response, including those that are raised before the handler runs."""
    name = request.match_info["name"]
    if hooks(request.app[NODE_PARTS].raft.state).find(name) is not None:
        counts = request.app[NODE_PARTS].singletons.of(HookCountsByName).of(name)
        counts.refused += 1
        counts.refusal = service.escape_encryption_marks(
            problem.detail.removeprefix(REFUSAL_PREFIX)
        )


@routes.add(
    "POST", summary="Receive a signed webhook delivery", need=OPEN, decodes=False,
    answer=HookDelivery, compressed=True, on_refusal=_count_refusal,
    problems=("unknown_hook", "unauthorized", "payload_too_large", "validation"), **ITEM_ROUTE,
)  # fmt: skip
async def deliver(call: ApiRequest[None, Query]) -> web.Response:
    """Starts a job, unless this delivery did so before. If that job has failed for good, it runs
    again. The body may be compressed with gzip or deflate. Slack's commands and interactions get an
    empty response body."""
    name, node = call.path("name"), call.node
    row = hooks(node.raft.state).find(name)
    if row is None:
        raise ProblemError("unknown_hook", f"no webhook is called {name:.200}")
    row = decrypted(node, row)
    secrets = [
        service.resolve_secret(call.node, call.request.app[ENCRYPTION], each)
        for each in row.secrets
    ]
    if len(call.raw) > INLINE_BYTES_MAX or "Content-Encoding" in call.request.headers:
        received, delivery, data = await asyncio.to_thread(_verified, call, row, secrets)
    else:
        received, delivery, data = _verified(call, row, secrets)
    counts = call.node.singletons.of(HookCountsByName).of(name)
    if reason := service.reason_to_ignore(row, delivery, data):
        answer = service.ignored_delivery(counts, reason, challenge=delivery.challenge)
    else:
        PRINCIPAL.set(submitting_principal("hook", row.name, row.tenant))
        answer = await service.start_job(node, row, received, delivery, counts)
    return (
        web.Response() if delivery.empty_reply else respond(escape_plaintext(encode_json(answer)))
    )


def _verified(
    call: ApiRequest[None, Query], row: Hook, secrets: list[str]
) -> tuple[IncomingWebhook, VerifiedDelivery, Any]:
    """Decompresses the body, checks its signature and parses it. Raises ProblemError."""
    headers, node = call.request.headers, call.node
    bytes_max = BODY_BYTES_MAX + node.settings.payload_max_bytes
    body = decompressed(call.raw, headers.get("Content-Encoding", ""), bytes_max)
    compressed = None if body is call.raw else call.raw
    encoding = decode_triggered_job(row).options.encoding
    received = IncomingWebhook(headers, body, node.clock.now_ms() / 1000, compressed, encoding)
    try:
        return received, verify_delivery(row.sender, secrets, received), received.data
    except VerificationError as error:
        raise ProblemError("unauthorized", f"{REFUSAL_PREFIX}{error}") from None
