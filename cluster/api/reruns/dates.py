"""The routes that record what a date was built from, repeat stale dates, and skip late ones."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import SUBMIT_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.reruns import dates as service
from quorate.wire import schedules as wire

routes = Routes("schedules", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/uses",
    "Record that another schedule's run uses the data of a time range",
    need=SUBMIT_QUEUE,
    problems=("conflict",),
)
async def record_use(call: ApiRequest[wire.UseRequest, Query]) -> None:
    """A sensor sends this when it waits, and when its wait ends. If an interval in the range runs
    later, the run's date becomes stale. Nothing is recorded for a run that stands for no date."""
    await service.record_use(call.node, call.path("schedule_id"), call.body)


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/skip",
    "Accept the dates of a range that have failed, are missing or are stale",
    need=SUBMIT_QUEUE,
)
async def skip_dates(call: ApiRequest[wire.SkipDatesRequest, Query]) -> wire.SkippedDates:
    """A skipped date is no longer late, and `depends_on_past` does not wait for it. Dates that are
    running or wait to run are left out. A new run of the date ends the skip."""
    return await service.skip_dates(call.node, call.path("schedule_id"), call.body)


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/rerun-stale",
    "Repeat the stale dates of a schedule and of the schedules downstream",
    need=SUBMIT_QUEUE,
    needs_idempotency=lambda body: not body.dry_run,
    problems=("conflict", "unconfirmed", "confirmation_required"),
)
async def rerun_stale(call: ApiRequest[wire.RerunStaleRequest, Query]) -> wire.StaleRerun:
    """Each schedule gets one backfill, so its dates run from their first step with the current
    graph. Sensors, events and `depends_on_past` hold a date back until its inputs are repaired.
    A date that is running is repeated when that run has ended. If a date needs an event that
    is no longer kept, the date that sent it is repeated too."""
    return await service.rerun_stale(call.node, call.path("schedule_id"), call.body)
