"""/v1/dlq: the routes that list, group, replay and purge dead letters."""

from cluster.api.http.endpoint_framework import BULK_TIMEOUT_S, ApiRequest, Routes
from cluster.services.access.role_permissions import OPERATE_QUEUE, READ_QUEUE
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query
from cluster.services.dead_letters import operations as service
from cluster.services.dead_letters.grouping_by_cause import DeadLettersQuery
from cluster.services.dead_letters.operations import GroupsQuery
from quorate.wire import jobs as wire
from quorate.wire.base import Page
from quorate.wire.dead_letters import (
    DeadAnswer,
    FailureGroups,
    PurgeRequest,
    ReplayRequest,
)

routes = Routes("dead letters")


@routes.add("GET", "/v1/dlq", "List dead letters, newest first", need=READ_QUEUE)
async def list_dead(call: ApiRequest[None, DeadLettersQuery]) -> Page[wire.JobView]:
    return await service.list_dead(call.node, call.query)


@routes.add("GET", "/v1/dlq/groups", "Group dead letters by cause", need=READ_QUEUE)
async def group_dead(call: ApiRequest[None, GroupsQuery]) -> FailureGroups:
    return await service.group_dead(call.node, call.query)


@routes.add("GET", "/v1/dlq/{job_id}", "Show a dead letter", need=READ_QUEUE)
async def get_dead(call: ApiRequest[None, Query]) -> wire.JobView:
    return service.get_dead(call.node, parse_job_id(call.path("job_id")))


@routes.add(
    "POST",
    "/v1/dlq/replay",
    "Run dead letters again, optionally changed",
    need=OPERATE_QUEUE,
    needs_idempotency=lambda body: not body.dry_run,
    problems=("conflict", "unconfirmed", "confirmation_required", "spans_shards"),
    forward_timeout_s=BULK_TIMEOUT_S,
)
async def replay(call: ApiRequest[ReplayRequest, Query]) -> DeadAnswer:
    return await service.replay(call.node, call.body)


@routes.add(
    "POST",
    "/v1/dlq/purge",
    "Purge dead letters; they stay in the job history",
    need=OPERATE_QUEUE,
    needs_idempotency=lambda body: not body.dry_run,
    problems=("conflict",),
    forward_timeout_s=BULK_TIMEOUT_S,
)
async def purge(call: ApiRequest[PurgeRequest, Query]) -> DeadAnswer:
    return await service.purge(call.node, call.body)
