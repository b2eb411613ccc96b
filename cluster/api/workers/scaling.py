"""/v1/scaling: reports how many workers each pool needs, and drains workers to scale a pool in."""

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import LEAVE, READ_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.workers import scaling as service
from cluster.services.workers.scaling import ScalingQuery
from quorate.wire import scaling as wire

routes = Routes("workers")


@routes.add(
    "GET",
    "/v1/scaling",
    "Show how many slots and workers each pool needs, and why",
    need=READ_QUEUE,
    problems=("unknown_pool", "ambiguous_pool"),
)
async def get_scaling(call: ApiRequest[None, ScalingQuery]) -> wire.ScalingAnswer:
    """Jobs that more workers would not help are not counted: those that are paused, limited or
    waiting for other jobs. Jobs that will be due soon are counted, and so are the jobs that
    usually arrive at this time of the day and week."""
    return await service.get_scaling(call.node, call.query)


@routes.add(
    "POST",
    "/v1/workers/release",
    "Drain some workers of a pool, choosing those that lose the least work",
    need=LEAVE,
    needs_idempotency=lambda body: body.keep is None,
    problems=("unknown_pool", "ambiguous_pool"),
)
async def release_workers(call: ApiRequest[wire.PoolReleaseRequest, Query]) -> wire.ReleasedAnswer:
    return await service.release_workers(call.node, call.body)
