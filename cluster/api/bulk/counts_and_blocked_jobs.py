"""The routes that count the jobs matching a filter and show why ready jobs are blocked."""

from typing import Annotated

from msgspec import Meta

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.base.parameters import ReadQuery
from cluster.services.bulk import counts_and_blocked_jobs as service
from cluster.services.dead_letters.grouping_by_cause import FailuresQuery
from quorate.wire.bulk_operations import CountAnswer, HeldAnswer

routes = Routes("jobs")


class HeldQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    limit: Annotated[int, Meta(ge=1, le=500)] = 50


@routes.add("GET", "/v1/jobs/count", "Count the jobs that match a filter", need=READ_QUEUE)
async def count_jobs(call: ApiRequest[None, FailuresQuery]) -> CountAnswer:
    """`failed` counts dead letters. With `consistency=stale` and very many dead letters, that count
    may be a few seconds old."""
    return await service.count_jobs(call.node, call.query)


@routes.add(
    "GET",
    "/v1/jobs/held",
    "Show which ready jobs are blocked from starting, and why",
    need=READ_QUEUE,
)
async def held_jobs(call: ApiRequest[None, HeldQuery]) -> HeldAnswer:
    """The largest groups come first. Jobs that only wait for a free slot or for a limit are not
    listed, because they start without intervention."""
    return await service.largest_held_groups(call.node, call.query.limit)
