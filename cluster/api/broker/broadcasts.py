"""/v1/broker/broadcasts: messages for all current listeners, such as Celery's events."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE_PAYLOADS, SUBMIT_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.broker import broadcasts as service
from quorate.wire import broker as wire

routes = Routes("broker", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/broker/broadcasts",
    "Send messages to the current listeners of their topics",
    need=SUBMIT_QUEUE,
    large=True,
    problems=("conflict",),
)
async def send_broadcasts(call: ApiRequest[wire.Broadcasts, Query]) -> None:
    """A repeated request delivers its messages again, so give them ids."""
    await service.send_broadcasts(call.node, call.body, call.proof)


@routes.add(
    "POST",
    "/v1/broker/broadcasts/read",
    "Wait for the next messages of topics",
    need=READ_QUEUE_PAYLOADS,
)
async def read_broadcasts(call: ApiRequest[wire.BroadcastQuery, Query]) -> wire.FoundBroadcasts:
    return await service.read_broadcasts(call.node, call.body, call.has_disconnected)
