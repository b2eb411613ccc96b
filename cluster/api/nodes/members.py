"""/v1/cluster/members: lists, adds and removes members while the cluster runs."""

from typing import Annotated
from urllib.parse import quote

from aiohttp import web
from msgspec import Meta

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes, respond
from cluster.api.workers.member_change_notifications import MEMBER_CHANGES
from cluster.services.access.role_permissions import READ_QUEUE, RequiredPermission
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.nodes import members as service
from cluster.services.nodes.members import RemoveQuery
from quorate.wire.base import WAIT_SECONDS_MAX
from quorate.wire.cluster import (
    MemberRequest,
    MembersAnswer,
)

routes = Routes("cluster", cells=Cells.NODE)


class MembersQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`wait` is the number of seconds to wait for the members of `epoch`, or their addresses, to
    change."""

    wait: Annotated[float, Meta(ge=0, le=WAIT_SECONDS_MAX)] = 0.0
    epoch: Annotated[int, Meta(ge=0)] | None = None


@routes.add(
    "GET",
    "/v1/cluster/members",
    "List the members; with `wait` and `epoch`, long-poll until they change",
    need=READ_QUEUE,
    forward_timeout_s=WAIT_SECONDS_MAX + 30.0,
)
async def list_members(call: ApiRequest[None, MembersQuery]) -> MembersAnswer:
    query = call.query
    if query.wait and query.epoch == call.node.raft.members_epoch:
        async with call.while_connected():
            await call.request.app[MEMBER_CHANGES].wait_for_change(query.wait)
    return service.list_members(call.node)


@routes.add(
    "POST",
    "/v1/cluster/members",
    "Add a member; it becomes a voter once it has caught up",
    need=RequiredPermission(("admin",), audit_action="add member"),
    answer=MembersAnswer,
    status=201,
    problems=("already_member", "change_pending", "membership_refused"),
)
async def add_member(call: ApiRequest[MemberRequest, Query]) -> web.StreamResponse:
    """Before or after this request, start the new node with `--join`, and with members of this
    cluster as `--peers`. If the node is a learner already, this request promotes it."""
    answer = await service.add_member(call.node, call.body, call.proof)
    location = f"/v1/cluster/members/{quote(call.body.id, safe=':')}"
    return respond(answer, 201, {"Location": location})


@routes.add(
    "DELETE",
    "/v1/cluster/members/{member_id}",
    "Remove a member permanently; a leader transfers leadership first",
    need=RequiredPermission(("admin",), audit_action="remove member"),
    transfers_leadership=True,
    problems=("change_pending", "membership_refused", "history_at_risk", "transfer_failed"),
)
async def remove_member(call: ApiRequest[None, RemoveQuery]) -> MembersAnswer:
    """A removed node cannot rejoin with its old data folder. To add it again, start it with an
    empty folder."""
    return await service.remove_member(call.node, call.path("member_id"), call.query, call.proof)
