"""Manual runs of a schedule: triggering a run now, and backfilling a time range."""

from __future__ import annotations

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.services import Services
from cluster.api.access.queue_scope import require_queue
from cluster.api.access.rights import READ_QUEUE, SUBMIT_QUEUE
from cluster.api.access.tenants import own, shown
from cluster.api.errors import ProblemError
from cluster.api.jobs.admission import admit, room_for_jobs
from cluster.api.jobs.intake import ms, payload_of, priority_of
from cluster.api.jobs.name_validation import check_label, refuse
from cluster.api.jobs.submission import propose
from cluster.api.render import time_field, time_text
from cluster.api.routing import Also, Call, Query, ReadQuery, Routes, respond
from cluster.api.schedules.intake import moment_ms
from cluster.api.schedules.render import moment, waiting
from cluster.api.schedules.storing import IF_MATCH, find, unknown_schedule, version_asked
from cluster.machine import views
from cluster.machine.commands import JobChanges, StartBackfill, StopBackfill, TriggerSchedule
from cluster.machine.results import BackfillStarted, Fired
from cluster.machine.views import BackfillView
from quorate.wire import schedules as wire
from quorate.wire.parsing.secret_references import respelled

routes = Routes("schedules")

BACKFILL_RUNS_MAX = 10_000


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/trigger",
    "Trigger a run now, outside the schedule's plan",
    need=SUBMIT_QUEUE,
    once=True,
    answer=wire.Triggered,
    status=201,
    headers=(IF_MATCH,),
    problems=("version_mismatch", "queue_full"),
)
async def trigger_schedule(call: Call[wire.TriggerNowRequest, Query]) -> web.Response:
    """Works on paused and ended schedules, too, and does not count as an execution."""
    schedule_id = call.path("schedule_id")
    version = version_asked(call.services, call.request, schedule_id)
    schedule = find(call.services, schedule_id)
    changes = _changes(call.body, call.services, schedule.payload)
    wanted = {changes.queue or schedule.spec.queue: 1}
    admit(call.services, wanted)
    waiting_before = waiting(schedule)
    command = TriggerSchedule(schedule_id, changes, call.body.overlap, version)
    async with room_for_jobs(call.services, 1, wanted):
        result = await propose(call.services, command)
    assert isinstance(result, Fired)
    if result.job_id:
        job_id = str(result.job_id)
        headers = {"Location": f"/v1/jobs/{job_id}"}
        return respond(wire.Triggered(job_id, shown(schedule_id), "started"), 201, headers)
    view = views.schedule(call.services.raft.state, schedule_id)
    is_waiting = view is not None and waiting(view) > waiting_before
    return respond(
        wire.Triggered(None, shown(schedule_id), "buffered" if is_waiting else "skipped"), 201
    )


def _changes(request: wire.TriggerNowRequest, services: Services, stored: bytes) -> JobChanges:
    """`stored` is the schedule's own payload."""
    payload = None if request.payload is UNSET else payload_of(request.payload, services.settings)
    timeout_s = request.timeout_seconds
    if request.queue is not None:
        require_queue(own(request.queue))
    return JobChanges(
        payload and respelled(payload, stored),
        None if request.queue is None else own(check_label(request.queue, "/queue")),
        None if request.priority is None else priority_of(request.priority),
        request.max_retries,
        None if timeout_s is None else ms(timeout_s),
    )


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/backfill",
    "Backfill a schedule: run the occurrences of a past time range",
    need=SUBMIT_QUEUE,
    once=lambda body: not body.dry_run,
    answer=wire.Backfill,
    status=201,
    also=(Also(200, wire.Backfill, "A dry run: nothing was started"),),
    headers=(IF_MATCH,),
    problems=("version_mismatch",),
)
async def backfill_schedule(call: Call[wire.BackfillRequest, Query]) -> web.Response:
    """The occurrences come from the current plan, regardless of what ran at the time. Each run
    starts when the previous one has ended, unless `overlap` or `per_minute` say otherwise. A dry
    run only lists the occurrences and returns 200."""
    services, request = call.services, call.body
    schedule_id = call.path("schedule_id")
    version_asked(services, call.request, schedule_id)
    nominals = await _nominals(services, schedule_id, request)
    answer = wire.Backfill(
        backfill_id=None,
        schedule_id=shown(schedule_id),
        count=len(nominals),
        first=time_field(nominals[0]) if nominals else None,
        last=time_field(nominals[-1]) if nominals else None,
        occurrences=[moment(at_ms) for at_ms in nominals],
        overlap=request.overlap,
        per_minute=request.per_minute,
        note=request.note or None,
    )
    if request.dry_run:
        return respond(answer, 200)
    if not nominals:
        raise refuse("/from", "the schedule has no occurrence in this range")
    result = await propose(
        services,
        StartBackfill(schedule_id, nominals, request.overlap, request.per_minute, request.note),
    )
    assert isinstance(result, BackfillStarted)
    answer = replace(answer, backfill_id=result.backfill_id)
    location = f"/v1/schedules/{shown(schedule_id)}/backfills/{result.backfill_id}"
    return respond(answer, 201, {"Location": location})


async def _nominals(
    services: Services, schedule_id: str, request: wire.BackfillRequest
) -> list[int]:
    view = find(services, schedule_id)
    from_ms, until_ms = moment_ms(request.from_, "/from"), moment_ms(request.to, "/to")
    if until_ms <= from_ms:
        raise refuse("/to", "`to` must come after `from`")
    if until_ms > services.clock.now_ms():
        raise refuse("/to", "this time is in the future, and a backfill only covers the past")
    found, complete = await services.planner.nominals(
        view.plan, view.id, from_ms, until_ms, BACKFILL_RUNS_MAX
    )
    if not complete:
        raise refuse(
            "/to",
            f"the range has more than {len(found)} occurrences, which is too many for one "
            "backfill: end it at "
            f"{time_text(found[-1] + 1) if found else 'an earlier time'}",
        )
    return found


@routes.add(
    "GET",
    "/v1/schedules/{schedule_id}/backfills",
    "List the running and the most recently finished backfills",
    need=READ_QUEUE,
)
async def list_backfills(call: Call[None, ReadQuery]) -> wire.Backfills:
    schedule_id = call.path("schedule_id")
    found = views.backfills(call.services.raft.state, schedule_id)
    if found is None:
        raise unknown_schedule(schedule_id)
    return wire.Backfills([_progress(each) for each in found])


def _progress(view: BackfillView) -> wire.BackfillProgress:
    return wire.BackfillProgress(
        backfill_id=view.id,
        status="finished" if view.finished_ms else "running",
        total=view.total,
        launched=view.launched,
        skipped=view.skipped,
        waiting=view.waiting,
        overlap=view.overlap,
        per_minute=view.per_minute,
        note=view.note or None,
        created_at=time_field(view.created_ms),
        finished_at=time_field(view.finished_ms),
    )


@routes.add(
    "DELETE",
    "/v1/schedules/{schedule_id}/backfills/{backfill_id}",
    "Stop a backfill; runs that have started continue",
    need=SUBMIT_QUEUE,
)
async def stop_backfill(call: Call[None, Query]) -> None:
    schedule_id, text = call.path("schedule_id"), call.path("backfill_id")
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise ProblemError("unknown_backfill", f"no backfill has the number {text:.40}")
    await propose(call.services, StopBackfill(schedule_id, int(text)))
