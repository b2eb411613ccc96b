"""Storing schedules: created once, put as a whole, or changed in part, each against a version.

A definition that is stored already changes nothing, so code may declare its schedules at every
start. An update compares and sets on the version it was computed from, and starts over when another
one was faster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from aiohttp import web
from msgspec import Meta, Raw

from cluster.actors.payloads.envelopes import literal
from cluster.actors.proposals.signing import replacing
from cluster.actors.services import NotLeader, OutcomeUnknown, Services
from cluster.api.access.creators import made_as
from cluster.api.access.queues import require_queue
from cluster.api.access.tenants import own, shown
from cluster.api.access.usage import room_for_schedule
from cluster.api.errors import ProblemError, refusal
from cluster.api.http.codec import BodyDecoder, encode_json
from cluster.api.jobs.defaults import FOLLOW_UPS, OPTIONS, given_options, with_defaults
from cluster.api.jobs.intake import BY_ADDRESS, definition_payload, instant_ms, ms, spec_of
from cluster.api.jobs.labels import refuse
from cluster.api.jobs.submission import propose
from cluster.api.routing import Header
from cluster.api.schedules.intake import adopt_anchors, plan_of, refuse_past_times, timing_problem
from cluster.api.schedules.links import linked, links_of, opened
from cluster.api.schedules.omissions import (
    after_change,
    filled,
    omissions_of,
    with_current_defaults,
    with_omissions,
)
from cluster.api.schedules.render import definition_of, render_times, whole_definition
from cluster.machine import views
from cluster.machine.commands import PauseSchedule, PutSchedule, ResumeSchedule
from cluster.machine.levels import REPAIRS
from cluster.machine.results import Rejected, Result, Scheduled, Versioned
from cluster.machine.schedules.commands import NoteOmissions, Omissions, PutOpenSchedule
from cluster.machine.views import ScheduleView
from cluster.plan import COUNT_MAX, Missed, Plan
from cluster.policy.timing import Occurrence, TimingError, is_recent
from quorate.wire import schedules as wire
from quorate.wire.parsing.payload import ABSENT
from quorate.wire.parsing.references import respelled

IF_MATCH = Header(
    "If-Match",
    'The version to change, like "3"; of another one nothing is changed.',
    Annotated[str, Meta(pattern=r'^(\*|(W/)?"?(?!0+"?$)[0-9]{1,10}"?)$')],
)
ETAG = Header("ETag", "The version of the schedule, for If-Match.")
TRIES_MAX = 8  # of one update that others overtake
SOURCES = ("schedule", "every_seconds", "at", "any_of")
MERGED = ("dst", "retry")  # changed field by field; everything else is replaced as a whole

Outcome = Literal["created", "changed", "unchanged"]
KNOWN = frozenset(field.encode_name for field in msgspec.structs.fields(wire.ScheduleRequest))
_decode_request: BodyDecoder[wire.ScheduleRequest] = BodyDecoder(wire.ScheduleRequest, False)
_decode_fields = msgspec.json.Decoder(dict[str, Raw]).decode


class Condition(NamedTuple):
    """What the headers If-Match and If-None-Match ask for."""

    version: int = 0  # 0: any
    must_exist: bool = False
    must_be_new: bool = False

    def check(self, view: ScheduleView | None) -> None:
        """Raises version_mismatch."""
        if view is None:
            if self.must_exist:
                raise mismatch("there is no such schedule")
        elif self.must_be_new:
            raise mismatch("the schedule exists already")
        elif self.version and view.version != self.version:
            raise mismatch(f"the schedule is at version {view.version}")


def mismatch(detail: str) -> ProblemError:
    return ProblemError("version_mismatch", f"{detail}; nothing was changed")


def condition_of(request: web.Request) -> Condition:
    """Raises ProblemError for a header that is none."""
    must_be_new = request.headers.get("If-None-Match", "").strip() == "*"
    text = request.headers.get("If-Match")
    if text is None:
        return Condition(must_be_new=must_be_new)
    if text.strip() == "*":
        return Condition(must_exist=True, must_be_new=must_be_new)
    digits = text.strip().removeprefix("W/").strip('"')
    is_number = digits.isascii() and digits.isdigit() and len(digits) <= len(str(COUNT_MAX))
    if not (is_number and int(digits)):
        raise ProblemError("validation", 'If-Match takes the version of a schedule, like "3", or *')
    return Condition(int(digits), must_exist=True, must_be_new=must_be_new)


def version_asked(services: Services, request: web.Request, schedule_id: str) -> int:
    """The version that If-Match names, for the command to compare it once more; 0: any. Raises
    version_mismatch."""
    condition = condition_of(request)
    condition.check(views.schedule(services.raft.state, schedule_id))
    return condition.version if services.raft.feature_level >= REPAIRS else 0


class Stored(NamedTuple):
    """A schedule as it is now, and as it was before an update."""

    outcome: Outcome
    view: ScheduleView
    before: ScheduleView | None


class Wanted(NamedTuple):
    """A definition with its defaults filled in, and the record of the options that were left out.
    `is_partial`: the request changed only some fields of the stored definition."""

    request: wire.ScheduleRequest
    omissions: Omissions | None
    is_partial: bool = False


def whole(services: Services, request: wire.ScheduleRequest) -> Wanted:
    return Wanted(*filled(services, request))


def partly(
    services: Services, view: ScheduleView, request: wire.ScheduleRequest, names: Collection[str]
) -> Wanted:
    """`request` is the stored definition with the fields `names` changed."""
    omissions = after_change(services, view, request, names)
    return Wanted(with_defaults(services, request, only=names), omissions, True)


async def command_for(
    services: Services, wanted: Wanted, schedule_id: str, stored: ScheduleView | None = None
) -> PutSchedule:
    """`draft` with the record of what was left out. Raises ProblemError."""
    command = await draft(services, wanted.request, schedule_id, stored)
    if wanted.omissions is None:
        return command
    if wanted.is_partial:  # another task or queue may have other defaults
        return with_current_defaults(services, command, wanted.omissions, stored)
    return with_omissions(command, wanted.omissions)


async def draft(
    services: Services,
    request: wire.ScheduleRequest,
    schedule_id: str,
    stored: ScheduleView | None = None,
) -> PutSchedule:
    """The command that stores the schedule, its next occurrence computed. Raises ProblemError."""
    now_ms = services.clock.now_ms()
    plan = plan_of(request, now_ms)
    _require_level(services, plan)
    first: Occurrence | None = None
    if stored is not None:
        plan = adopt_anchors(plan, request, stored.plan)
        now_ms = max(now_ms, stored.accounted_ms)
    try:
        plan, first = await services.planner.plan_put(plan, schedule_id, now_ms)
    except TimingError as error:
        # What was stored while it still had a future may be declared again.
        if stored is None or plan != stored.plan:
            raise timing_problem(error, request) from None
    await asyncio.sleep(0)
    await render_times(services.clock, plan, *([] if stored is None else [stored.plan]))
    next_fire_ms = first.fire_ms if first else 0
    next_nominal_ms = first.nominal_ms if first else 0
    if stored is not None and plan == stored.plan and stored.next_nominal_ms:
        next_fire_ms, next_nominal_ms = stored.next_fire_ms, stored.next_nominal_ms
    queue_s, total_s = request.queue_timeout_seconds, request.total_timeout_seconds
    spec = spec_of(request, services.settings)
    require_queue(spec.queue)
    payload = definition_payload(request, services.settings, BY_ADDRESS)
    put = PutSchedule(
        schedule_id,
        spec if stored is None else made_as(spec, stored.spec),
        payload if stored is None else respelled(payload, stored.payload),
        "",
        0,
        next_fire_ms,
        stored is not None,
        ms(queue_s) if queue_s is not None else 0,
        ms(total_s) if total_s is not None else 0,
        plan=plan,
        overlap=request.overlap,
        max_executions=request.max_executions or 0,
        next_nominal_ms=next_nominal_ms,
        paused=bool(request.paused),
        note=request.note or "",
        expected_version=stored.version if stored is not None else 0,
    )
    return linked(services, put, request, stored)


def _require_level(services: Services, plan: Plan) -> None:
    """A member of an older release would lead with a schedule that it cannot read."""
    if services.raft.feature_level < REPAIRS:
        for trigger in (*plan.triggers, *plan.unless):
            if is_recent(trigger.cron):
                raise ProblemError(
                    "feature_level",
                    f"{trigger.cron!r} has a year, #L or +, which needs feature level {REPAIRS}: "
                    "run `quorate cluster upgrade`",
                )


async def create(
    services: Services, request: wire.ScheduleRequest, schedule_id: str
) -> ScheduleView | Rejected:
    """A new schedule, or CONFLICT. Raises ProblemError."""
    now_ms = services.clock.now_ms()
    await asyncio.sleep(0)  # between calculations that each take long for thousands of times
    refuse_past_times(plan_of(request, now_ms), request, now_ms)
    await asyncio.sleep(0)
    command = await command_for(services, whole(services, request), schedule_id)
    async with room_for_schedule(services):
        result: Result = await services.proposer.propose(command)
    if isinstance(result, Rejected):
        return result
    assert isinstance(result, Scheduled), result
    return _as_stored(find(services, result.schedule_id), command, _version(services, result, None))


async def update(
    services: Services,
    schedule_id: str,
    build: Callable[[ScheduleView | None], Wanted],
    condition: Condition,
) -> Stored:
    """Make the stored schedule what `build` says of it. Raises ProblemError."""
    for _ in range(TRIES_MAX):
        before = known(services, schedule_id)
        condition.check(before)
        wanted = build(before)
        request, command = wanted.request, await command_for(services, wanted, schedule_id, before)
        if before is not None and same(before, command):
            if not await _note_omissions(services, before, command):
                continue
            return await _paused(services, request, Stored("unchanged", before, before))
        level = services.raft.feature_level if before is not None else 0
        stored_before = partial(_stored_definition, services, schedule_id)
        async with room_for_schedule(services) if before is None else nullcontext():
            with replacing(stored_before, level):
                result: Result = await services.proposer.propose(command)
        if isinstance(result, Scheduled):
            version = _version(services, result, before)
            view = _as_stored(find(services, schedule_id), command, version)
            stored = Stored("created" if before is None else "changed", view, before)
            return await _paused(services, request, stored)
        assert isinstance(result, Rejected), result
        if result not in OVERTAKEN:
            raise refusal(result)
    raise ProblemError("conflict", "others keep changing this schedule; try again")


async def _note_omissions(services: Services, view: ScheduleView, command: PutSchedule) -> bool:
    """An equal definition may still give other options. False: another change came first."""
    if not isinstance(command, PutOpenSchedule):
        return True
    if command.omissions == omissions_of(services, view.id):
        return True
    note = NoteOmissions(view.id, view.version, command.omissions)
    return not isinstance(await services.proposer.propose(note), Rejected)


def _stored_definition(services: Services, schedule_id: str) -> bytes:
    view = views.schedule(services.raft.state, schedule_id)
    return whole_definition(view) if view is not None else b""


def _version(services: Services, result: Scheduled, before: ScheduleView | None) -> int:
    """Of the definition that was stored; below level REPAIRS the log does not say it."""
    if isinstance(result, Versioned):
        return result.version
    return before.version + 1 if before is not None else services.raft.state.first_version


def _as_stored(view: ScheduleView, command: PutSchedule, version: int) -> ScheduleView:
    """The definition that the command has stored, also if another one came right behind it: who is
    told a version can change it, and must have seen what he overwrites."""
    if view.version == version and same(view, command):
        return view
    assert command.plan is not None
    on_success, on_failure, needs = links_of(command)
    return msgspec.structs.replace(
        view,
        version=version,
        spec=command.spec,
        payload=command.payload,
        plan=command.plan,
        overlap=command.overlap,
        max_executions=command.max_executions,
        queue_timeout_ms=command.queue_timeout_ms,
        total_timeout_ms=command.total_timeout_ms,
        on_success=on_success,
        on_failure=on_failure,
        needs=needs,
    )


OVERTAKEN = (
    Rejected.CONFLICT,
    Rejected.STALE_VERSION,
    Rejected.UNKNOWN_SCHEDULE,
    Rejected.STALE_FIRE,
)


async def _paused(services: Services, request: wire.ScheduleRequest, stored: Stored) -> Stored:
    """The pause that the request asks for; one that says nothing leaves it as it is."""
    view = stored.view
    if request.paused is None or stored.before is None or request.paused == view.paused:
        return stored
    try:
        if request.paused:
            await propose(services, PauseSchedule(view.id, request.note or ""))
        else:
            await resume(services, view)
    except NotLeader:
        if stored.outcome == "unchanged":
            raise
        raise OutcomeUnknown from None  # half is done: another leader must not do it once more
    now = find(services, view.id)
    if now.version != view.version:
        now = msgspec.structs.replace(view, paused=request.paused, note=request.note or "")
    return Stored("changed", now, stored.before)


async def resume(services: Services, view: ScheduleView, version: int = 0) -> list[Missed]:
    """Go on after now; what the pause left out is recorded, not run. Raises ProblemError."""
    if not view.paused:
        return []
    planner, now_ms = services.planner, services.clock.now_ms()
    try:
        decision = await planner.resume(view.plan, view.id, view.accounted_ms, now_ms)
    except TimingError as error:
        raise ProblemError("validation", f"change the schedule first: {error}") from None
    first = decision.next
    next_fire_ms, next_nominal_ms = (first.fire_ms, first.nominal_ms) if first else (0, 0)
    missed = decision.missed
    command = ResumeSchedule(view.id, next_fire_ms, next_nominal_ms, missed, version)
    await propose(services, command)
    return missed


def same(view: ScheduleView, command: PutSchedule) -> bool:
    """Whether the command would store what is stored."""
    return (
        view.spec == command.spec
        and literal(view.payload) == literal(command.payload)
        and view.plan == command.plan
        and view.overlap == command.overlap
        and view.max_executions == command.max_executions
        and view.queue_timeout_ms == command.queue_timeout_ms
        and view.total_timeout_ms == command.total_timeout_ms
        and links_of(view) == links_of(command)
    )


def find(services: Services, schedule_id: str) -> ScheduleView:
    """Raises unknown_schedule."""
    view = known(services, schedule_id)
    if view is None:
        raise unknown_schedule(schedule_id)
    return view


def known(services: Services, schedule_id: str) -> ScheduleView | None:
    """With its payload as it was given."""
    view = views.schedule(services.raft.state, schedule_id)
    return view and opened(services, view)


def unknown_schedule(schedule_id: str) -> ProblemError:
    return ProblemError("unknown_schedule", f"no schedule has the id {shown(schedule_id):.128}")


def named(request: wire.ScheduleRequest, schedule_id: str) -> wire.ScheduleRequest:
    """A request whose id, if it has one, is the one of its address."""
    if request.id is not None and own(request.id) != schedule_id:
        raise refuse("/id", f"the address says {schedule_id!r:.130}: leave this out")
    return request


def as_first_stored(request: wire.ScheduleRequest, view: ScheduleView) -> wire.ScheduleRequest:
    """A repeated request with the job options that it leaves out taken from the stored schedule,
    which got them from a declaration that has changed since."""
    stored = _decode_request.decode_json(encode_json(definition_of(view)))
    first: wire.ScheduleRequest = _with_omitted(request, stored)
    return first


def _with_omitted(request: Any, stored: Any) -> Any:
    given = given_options(request)
    changes = {name: getattr(stored, name) for name in OPTIONS if name not in given}
    for name in given.intersection(FOLLOW_UPS):
        if getattr(stored, name) is not None:
            changes[name] = _with_omitted(getattr(request, name), getattr(stored, name))
    return msgspec.structs.replace(request, **changes)


def changed_request(services: Services, view: ScheduleView, fields: dict[str, Raw]) -> Wanted:
    """The stored definition with some fields changed. Null takes a field back to its default, which
    is the option that the task declares, if there is one."""
    unknown = next((name for name in fields if name not in KNOWN), None)
    if unknown is not None:
        fields = {unknown: fields[unknown]}  # refused anyway; there may be many
    stored = _decode_fields(encode_json(definition_of(view)))
    if view.payload in (b"", ABSENT):
        del stored["payload"]
    if any(name in fields and bytes(fields[name]) != b"null" for name in SOURCES):
        for name in (*SOURCES, "anchor"):
            stored.pop(name, None)  # the new source replaces the old one, whatever its kind
    if "calendars" in fields and "on_holiday" not in fields:
        stored.pop("on_holiday", None)  # what it is by default depends on whether there are any
    if "command" in fields:
        stored.pop("name", None)
        stored.pop("payload", None)
    for name, value in fields.items():
        if bytes(value) == b"null" and name in KNOWN:
            stored.pop(name, None)
        elif name in MERGED and name in stored and bytes(stored[name]) != b"null":
            stored[name] = _merged(stored[name], value)
        else:
            stored[name] = value
    request = _decode_request.decode_json(encode_json(stored))
    if "start_at" in fields and not {"anchor", "any_of"} & fields.keys():
        _follow_start(request, view.plan.start_ms)
    return partly(services, view, named(request, view.id), fields.keys())


def _follow_start(request: wire.ScheduleRequest, old_start_ms: int) -> None:
    """Intervals that counted from the old start count from the new one."""
    for each in (request, *(request.any_of or ())):
        if each.anchor is not None and instant_ms(each.anchor, "/anchor") == old_start_ms:
            each.anchor = None


def _merged(stored: Raw, change: Raw) -> Raw:
    try:
        fields = _decode_fields(change)
    except msgspec.DecodeError:
        return change  # no object: the type of the field will say so
    both = {**_decode_fields(stored), **fields}
    return Raw(encode_json({k: v for k, v in both.items() if bytes(v) != b"null"}))
