"""Routes that show a schedule's runs, and its skipped occurrences with their reasons."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.schedules import run_history as service
from cluster.services.schedules.query_parameters import RunsQuery, TimelineQuery
from quorate.wire import schedules as wire

routes = Routes("schedules", cells=Cells.NAMED)


@routes.add(
    "GET",
    "/v1/schedules/{schedule_id}/runs",
    "List the jobs of a schedule, newest first",
    need=READ_QUEUE,
    reads_history=True,
    problems=("history_unavailable",),
)
async def list_runs(call: ApiRequest[None, RunsQuery]) -> wire.RunsPage:
    """`nominal` selects the runs of one occurrence, which has a single run unless it was
    backfilled. The runs of a deleted schedule stay until the history prunes them. A workflow is
    shown like a job, with the workflow's id in `job_id`."""
    return await service.list_runs(call.node, call.path("schedule_id"), call.query)


@routes.add(
    "GET",
    "/v1/schedules/{schedule_id}/timeline",
    "Show a schedule's timeline, newest first",
    need=READ_QUEUE,
    reads_history=True,
    problems=("history_unavailable",),
)
async def schedule_timeline(call: ApiRequest[None, TimelineQuery]) -> wire.ScheduleTimeline:
    """Lists the started runs, and every skipped occurrence with its reason."""
    return await service.schedule_timeline(call.node, call.path("schedule_id"), call.query)
