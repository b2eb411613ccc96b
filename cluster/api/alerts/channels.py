"""/v1/channels: the routes that manage and test notification channels, such as email or
webhooks."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Empty, Routes
from cluster.api.http.named_writes import IF_NONE_MATCH, only_creates
from cluster.services.access.role_permissions import OPERATE_TENANT, READ_TENANT
from cluster.services.alerts import channels as service
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query
from quorate.wire.base import Page
from quorate.wire.channels import ChannelRequest, ChannelView, DeliveryView
from quorate.wire.parsing.job_fields import Label

routes = Routes("alerts", cells=Cells.EACH)


@routes.add("GET", "/v1/channels", "List the channels by name", need=READ_TENANT)
async def list_channels(call: ApiRequest[None, NamesQuery]) -> Page[ChannelView]:
    return await service.list_channels(call.node, call.query)


@routes.add(
    "PUT",
    "/v1/channels/{name}",
    "Create or replace a channel",
    need=OPERATE_TENANT,
    path_parameters={"name": Label},
    problems=("quota_exceeded", "version_mismatch"),
    headers=(IF_NONE_MATCH,),
    needs_idempotency=True,
)
async def put_channel(call: ApiRequest[ChannelRequest, Query]) -> ChannelView:
    return await service.put_channel(
        call.node, call.path("name"), call.body, may_only_create=only_creates(call)
    )


@routes.add(
    "DELETE",
    "/v1/channels/{name}",
    "Delete a channel that no alert uses",
    need=OPERATE_TENANT,
    problems=("unknown_channel", "in_use"),
    needs_idempotency=True,
)
async def delete_channel(call: ApiRequest[None, Query]) -> None:
    await service.delete_channel(call.node, call.path("name"))


@routes.add(
    "POST",
    "/v1/channels/{name}/test",
    "Send a test message through a channel",
    need=OPERATE_TENANT,
    needs_idempotency=True,
    problems=("unknown_channel",),
)
async def test_channel(call: ApiRequest[Empty, Query]) -> DeliveryView:
    """The response says whether the message was delivered and, if not, why."""
    return await service.test_channel(call.node, call.path("name"))
