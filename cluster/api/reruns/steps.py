"""The routes that rerun steps of workflows and mark steps as completed or skipped."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import SUBMIT_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.reruns import steps as service
from quorate.wire import workflows as wire
from quorate.wire.schedules import RerunDatesRequest

routes = Routes("workflows", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/workflows/{workflow_id}/rerun",
    "Clear steps and everything downstream, so that they run again",
    need=SUBMIT_QUEUE,
    needs_idempotency=lambda body: not body.dry_run,
    problems=("conflict", "unconfirmed", "confirmation_required"),
)
async def rerun_workflow(call: ApiRequest[wire.RerunRequest, Query]) -> wire.RerunAnswer:
    """The other steps keep their results, and the run keeps its logical date. Running jobs of the
    cleared steps are cancelled, and the new jobs start when these have stopped."""
    return await service.rerun_workflow(call.node, call.path("workflow_id"), call.body)


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/rerun",
    "Clear steps and everything downstream in the runs of a range of dates",
    need=SUBMIT_QUEUE,
    needs_idempotency=lambda body: not body.dry_run,
    problems=("conflict", "unconfirmed", "confirmation_required"),
)
async def rerun_dates(call: ApiRequest[RerunDatesRequest, Query]) -> wire.RerunAnswer:
    """The latest run of each date is cleared: all of these runs, or none. They run again oldest
    first, and do not count for the schedule's overlap policy."""
    return await service.rerun_dates(call.node, call.path("schedule_id"), call.body)


@routes.add(
    "POST",
    "/v1/workflows/{workflow_id}/mark",
    "Mark a step as completed or skipped without running it",
    need=SUBMIT_QUEUE,
    needs_idempotency=True,
    problems=("conflict", "payload_too_large"),
)
async def mark_step(call: ApiRequest[wire.MarkRequest, Query]) -> wire.WorkflowView:
    """Steps that were skipped because of this step are evaluated again, and the workflow continues.
    Later steps that have already run keep their results."""
    return await service.mark_step(call.node, call.path("workflow_id"), call.body)
