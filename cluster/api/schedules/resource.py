"""/v1/schedules: recurring jobs. The leader computes fire times; here they are only described."""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterator

from aiohttp import web
from msgspec import Raw

from cluster.actors.proposals.signing import replacing
from cluster.actors.services import Services
from cluster.actors.slices import Slices
from cluster.api.access.principals import WHO
from cluster.api.access.rights import READ_QUEUE, SUBMIT_QUEUE
from cluster.api.access.tenants import own, shown
from cluster.api.errors import refusal
from cluster.api.http.codec import BodyDecoder
from cluster.api.http.idempotency import REPLAYED
from cluster.api.jobs.defaults import declared_since, with_defaults
from cluster.api.jobs.labels import refuse
from cluster.api.jobs.lookup import beginning, fitting_answers
from cluster.api.jobs.submission import IDEMPOTENCY_KEY, RequestKey, propose, request_key
from cluster.api.routing import Also, Call, Empty, Header, Query, Routes, respond
from cluster.api.schedules.intake import needs_final_id, plan_of, schedule_request
from cluster.api.schedules.links import opened
from cluster.api.schedules.queries import SchedulesQuery
from cluster.api.schedules.render import (
    changed_answer,
    resumed_answer,
    schedule_answer,
    whole_definition,
)
from cluster.api.schedules.storing import (
    ETAG,
    IF_MATCH,
    Stored,
    Wanted,
    as_first_stored,
    changed_request,
    condition_of,
    create,
    draft,
    find,
    known,
    named,
    resume,
    same,
    update,
    version_asked,
    whole,
)
from cluster.api.undo.opening import UNDO, open_undo
from cluster.machine import views
from cluster.machine.commands import DeleteSchedule, PauseSchedule
from cluster.machine.results import Rejected
from cluster.machine.views import ScheduleView
from quorate.wire import schedules as wire
from quorate.wire.base import Page
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.schedule_fields import SCHEDULE_ID, SCHEDULE_ID_RULE

routes = Routes("schedules")


IF_NONE_MATCH = Header("If-None-Match", "`*`: only if there is none of this id.")

_decode_fields: BodyDecoder[dict[str, Raw]] = BodyDecoder(
    dict[str, Raw], False, wire.ScheduleRequest
)


@routes.add(
    "POST",
    "/v1/schedules",
    "Create a schedule",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleView,
    status=201,
    headers=(IDEMPOTENCY_KEY,),
    tells=(ETAG,),
    problems=("conflict", "idempotency_mismatch"),
)
async def create_schedule(call: Call[wire.ScheduleRequest, Query]) -> web.Response:
    key = request_key(call.request, call.raw, call.services)
    return await create_once(call.services, call.body, key)


async def create_from_job(
    call: Call[JobRequest, Query], request: JobRequest, key: RequestKey
) -> web.Response:
    """POST /v1/jobs with `schedule`."""
    return await create_once(call.services, schedule_request(request), key)


async def create_once(
    services: Services, request: wire.ScheduleRequest, key: RequestKey
) -> web.Response:
    view, replayed = await put(services, request, key)
    headers = {"Location": f"/v1/schedules/{shown(view.id)}", **etag(view)}
    return respond(schedule_answer(view), 201, {**headers, **(REPLAYED if replayed else {})})


def etag(view: ScheduleView) -> dict[str, str]:
    return {"ETag": f'"{view.version}"'}


async def put(
    services: Services, request: wire.ScheduleRequest, key: RequestKey
) -> tuple[ScheduleView, bool]:
    """Create it; True when the same request created it before.

    With an idempotency key a repetition meets what the first request made: under the id that it
    names, or else under one that follows from the key."""
    schedule_id = own(request.id or (_id_of(key.key) if key.key else ""))
    if key.key and (known := await _made_before(services, request, schedule_id)):
        return known, True
    if not schedule_id and (WHO.get().tenant or needs_final_id(plan_of(request, 0))):
        schedule_id = own("k-" + secrets.token_hex(9))
    created = await create(services, request, schedule_id)
    if isinstance(created, ScheduleView):
        return created, False
    if created is not Rejected.CONFLICT:
        raise refusal(created)
    if key.key and (known := await _made_before(services, request, schedule_id)):
        return known, True  # in this very moment
    raise refusal(created, "/id") if request.id is not None else refusal(Rejected.KEY_MISMATCH)


async def _made_before(
    services: Services, request: wire.ScheduleRequest, schedule_id: str
) -> ScheduleView | None:
    """The schedule, if it is there and as this request makes it: asked before anything is refused,
    because moments that it names may have passed since it was made."""
    existing = known(services, schedule_id)
    if existing is None:
        return None
    command = await draft(services, with_defaults(services, request), schedule_id, existing)
    if not same(existing, command) and declared_since(services, request, existing.created_ms):
        command = await draft(services, as_first_stored(request, existing), schedule_id, existing)
    return existing if same(existing, command) else None


def _id_of(key: str) -> str:
    return "k-" + hashlib.blake2b(key.encode(), digest_size=9).hexdigest()


@routes.add(
    "GET", "/v1/schedules", "List schedules in order of id, or those that run next", need=READ_QUEUE
)
async def list_schedules(call: Call[None, SchedulesQuery]) -> Page[wire.ScheduleView]:
    limit, seen = call.query.limit, WHO.get().seen
    if call.query.order == "next_run":
        if call.query.cursor:
            raise refuse("/cursor", "the order next_run has one page: ask for a larger limit")
        search = views.next_schedules(call.services.raft.state, limit, seen)
        soonest = await Slices(call.services.clock).run(search)
        return Page(await fitting_answers(call.services, _answers(call, soonest)), None)
    found = views.schedules(call.services.raft.state, call.query.cursor, limit + 1, seen)
    shown = await fitting_answers(call.services, _answers(call, found[:limit]))
    more = len(shown) < len(found)
    return Page(shown, found[len(shown) - 1].id if more else None)


def _answers(
    call: Call[None, SchedulesQuery], found: list[ScheduleView]
) -> Iterator[wire.ScheduleView]:
    for each in found:
        view = opened(call.services, each)
        if call.query.preview:
            view.payload = beginning(call.services, view.payload, call.query.preview)
        yield schedule_answer(view)


@routes.add(
    "GET",
    "/v1/schedules/{schedule_id}",
    "Show a schedule",
    need=READ_QUEUE,
    tells=(ETAG,),
    answer=wire.ScheduleView,
)
async def get_schedule(call: Call[None, Query]) -> web.Response:
    view = find(call.services, call.path("schedule_id"))
    return respond(schedule_answer(view), 200, etag(view))


@routes.add(
    "PUT",
    "/v1/schedules/{schedule_id}",
    "Create a schedule or replace its definition",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleChange,
    also=(Also(201, wire.ScheduleChange, "It is new"),),
    headers=(IF_MATCH, IF_NONE_MATCH),
    tells=(ETAG,),
    places={"schedule_id": wire.ScheduleId},
    problems=("conflict", "version_mismatch"),
)
async def put_schedule(call: Call[wire.ScheduleRequest, Query]) -> web.Response:
    """201 when it is new. History and counts stay, and so does a pause unless `paused` is given; a
    definition that is stored already changes nothing."""
    schedule_id = call.path("schedule_id")
    if not re.match(SCHEDULE_ID, schedule_id):
        raise refuse(
            "/id", f"{schedule_id!r:.130} is no id of a schedule: write {SCHEDULE_ID_RULE}"
        )
    wanted = whole(call.services, named(call.body, schedule_id))
    condition = condition_of(call.request)
    return _changed(await update(call.services, schedule_id, lambda _: wanted, condition))


@routes.add(
    "PATCH",
    "/v1/schedules/{schedule_id}",
    "Change fields of a schedule",
    need=SUBMIT_QUEUE,
    body=wire.ScheduleRequest,
    decodes=False,
    changes=True,
    answer=wire.ScheduleChange,
    headers=(IF_MATCH,),
    tells=(ETAG,),
    problems=("version_mismatch",),
)
async def change_schedule(call: Call[None, Query]) -> web.Response:
    """Takes any of the fields, none is required; null takes one back to its default. A new
    `schedule`, `every_seconds`, `at` or `any_of` replaces the one that was there."""
    schedule_id = call.path("schedule_id")
    kind = call.request.headers.get("Content-Type")
    fields = await _decode_fields.read(call.raw, kind, call.services.clock)

    def build(before: ScheduleView | None) -> Wanted:
        view = before or find(call.services, schedule_id)
        return changed_request(call.services, view, fields)

    return _changed(await update(call.services, schedule_id, build, condition_of(call.request)))


def _changed(stored: Stored) -> web.Response:
    headers = etag(stored.view)
    if stored.outcome == "created":
        headers["Location"] = f"/v1/schedules/{shown(stored.view.id)}"
    answer: wire.ScheduleChange = changed_answer(stored.outcome, stored.view, stored.before)
    return respond(answer, 201 if stored.outcome == "created" else 200, headers)


@routes.add(
    "DELETE",
    "/v1/schedules/{schedule_id}",
    "Delete a schedule; jobs it made stay",
    need=SUBMIT_QUEUE,
    headers=(IF_MATCH,),
    tells=(UNDO,),
    status=204,
    problems=("version_mismatch",),
)
async def delete_schedule(call: Call[None, Query]) -> web.Response:
    schedule_id = call.path("schedule_id")
    version = version_asked(call.services, call.request, schedule_id)
    view = views.schedule(call.services.raft.state, schedule_id)
    level = call.services.raft.feature_level
    undo = await open_undo(call.services, "delete schedule", view is not None)
    with replacing(lambda: whole_definition(view) if view is not None else b"", level):
        await propose(call.services, DeleteSchedule(schedule_id, version, undo.id))
    return web.Response(status=204, headers=undo.headers)


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/pause",
    "Launch nothing more until resumed",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleView,
    headers=(IF_MATCH,),
    tells=(ETAG,),
    problems=("version_mismatch",),
)
async def pause_schedule(call: Call[wire.PauseRequest, Query]) -> web.Response:
    schedule_id = call.path("schedule_id")
    version = version_asked(call.services, call.request, schedule_id)
    note = call.body.note
    if note is None:
        note = find(call.services, schedule_id).note  # empty unless it is paused already
    await propose(call.services, PauseSchedule(schedule_id, note, version))
    view = find(call.services, schedule_id)
    return respond(schedule_answer(view), 200, etag(view))


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/resume",
    "Go on with the next occurrence after now",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleResumed,
    headers=(IF_MATCH,),
    tells=(ETAG,),
    problems=("version_mismatch",),
)
async def resume_schedule(call: Call[Empty, Query]) -> web.Response:
    """Answers what the pause left out; to make up for it, backfill that time."""
    services, schedule_id = call.services, call.path("schedule_id")
    version = version_asked(services, call.request, schedule_id)
    missed = await resume(services, find(services, schedule_id), version)
    view = find(services, schedule_id)
    return respond(resumed_answer(view, missed), 200, etag(view))
