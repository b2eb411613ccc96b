"""Converts stored schedules and their plans into API responses, using the fields of a request."""

from functools import lru_cache
from typing import Any, Literal

import msgspec

from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.machine.base.schedule_timing_types import (
    MissedRange,
    TimeSpan,
    TimingPlan,
    Trigger,
)
from cluster.machine.commands import PutSchedule
from cluster.machine.state import State
from cluster.machine.stored.jobs.lifecycle import STATUS
from cluster.machine.views import ScheduleView
from cluster.policy.timing.plan_in_english import describe_plan
from cluster.services.access.payload_redaction import HIDDEN_CHANGES, redact_payloads
from cluster.services.access.principals import ANYBODY, PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.decoding import decode_any_numbers, encode_json
from cluster.services.base.time_windows import window_answer
from cluster.services.base.times import time_field, time_text
from cluster.services.jobs.job_options import request_fields
from cluster.services.jobs.rendering import NULL
from cluster.services.schedules.callback_and_lock_conversion import (
    depends_on_past,
    keep_runs_of,
    max_active_runs_of,
    workflow_of,
)
from cluster.services.schedules.request_to_plan import has_hashed_fields
from cluster.services.workflows.failure_rules import text_with_effective_rule
from quorate.wire import schedules as wire

RUNNING_SHOWN_MAX = 100
EXPLANATIONS_CACHED = 4096
TIMES_CACHED = 128  # Each cached list has up to a thousand times.
NO_TRIGGER = wire.TriggerAnswer()


def schedule_definition(view: ScheduleView | PutSchedule) -> wire.ScheduleDefinition:
    """Returns the definition that would create this schedule."""
    plan = view.plan
    assert plan is not None  # Only commands in old logs have no plan.
    single_trigger = _trigger(plan.triggers[0]) if len(plan.triggers) == 1 else NO_TRIGGER
    payload, workflow = msgspec.Raw(view.payload) if view.payload else NULL, workflow_of(view)
    template = workflow.template if workflow is not None else ""
    version = workflow.template_version if workflow is not None else ""
    return wire.ScheduleDefinition(
        **request_fields(view),
        schedule=single_trigger.schedule,
        every_seconds=single_trigger.every_seconds,
        anchor=single_trigger.anchor,
        at=single_trigger.at,
        any_of=[_trigger(each) for each in plan.triggers] if single_trigger is NO_TRIGGER else None,
        except_=[_trigger(each) for each in plan.unless] or None,
        timezone=plan.timezone,
        dst=_dst(plan),
        calendars=list(plan.calendars) or None,
        on_holiday=plan.on_holiday,
        windows=_windows(plan),
        outside_window=plan.outside,
        blackouts=_blackouts(plan),
        start_at=time_field(plan.start_ms),
        end_at=time_field(plan.end_ms),
        max_executions=view.max_executions or None,
        jitter_seconds=plan.jitter_ms / 1000,
        overlap=view.overlap,
        catchup=plan.catchup,
        catchup_window_seconds=plan.catchup_window_ms / 1000,
        catchup_max_runs=plan.catchup_max,
        payload=payload if workflow is None else NULL,
        workflow=payload if workflow is not None and not template else None,
        template=template or None,
        template_version=int(version) if version.isdecimal() else version or None,
        parameters=payload if template else None,
        keep_runs=keep_runs_of(view) or None,
        depends_on_past=depends_on_past(view) or None,
        max_active_runs=max_active_runs_of(view) or None,
    )


# The helpers below return `Any` where the public field is typed as a `dict`, or where a time is
# already formatted as text.


def _trigger(trigger: Trigger) -> Any:
    if trigger.cron:
        return wire.TriggerAnswer(schedule=trigger.cron)
    if trigger.every_ms:
        return wire.TriggerAnswer(
            every_seconds=trigger.every_ms / 1000, anchor=timestamp_text(trigger.anchor_ms)
        )
    return wire.TriggerAnswer(at=_times(trigger.at_ms))


@lru_cache(maxsize=TIMES_CACHED)
def _times(at_ms: tuple[int, ...]) -> Any:
    return [timestamp_text(each) for each in at_ms]


async def cache_time_texts(clock: Clock, *plans: TimingPlan) -> None:
    """Formats the plans' times into the cache, yielding to the event loop in between. A response
    with tens of thousands of times can then be built without blocking."""
    slicer = TimeSlicer(clock)
    for trigger in (each for plan in plans for each in (*plan.triggers, *plan.unless)):
        _times(trigger.at_ms)
        await slicer.step()


def timestamp_text(epoch_ms: int) -> Any:
    """Formats a timestamp like `time_text`, but treats 0 as 1970 instead of as missing."""
    return time_text(epoch_ms) or "1970-01-01T00:00:00.000Z"


def _dst(plan: TimingPlan) -> Any:
    return wire.DstAnswer(plan.gap, plan.repeat) if plan.dst_explicit else None


def _windows(plan: TimingPlan) -> list[Any] | None:
    return [window_answer(each) for each in plan.windows] or None


def _blackouts(plan: TimingPlan) -> list[Any] | None:
    return [_span(each) for each in plan.blackouts] + [
        window_answer(each) for each in plan.blackout_windows
    ] or None


def _span(span: TimeSpan) -> Any:
    return wire.WindowAnswer(from_=timestamp_text(span.from_ms), to=timestamp_text(span.until_ms))


def count_waiting_runs(view: ScheduleView) -> int:
    """Counts the occurrences and manual runs that wait for a run to end, excluding backfills."""
    return view.late + view.buffered + view.manual


@lru_cache(maxsize=EXPLANATIONS_CACHED)
def _explanation(plan: TimingPlan, seed: str) -> str:
    return describe_plan(plan, seed)


def explain_schedule(plan: TimingPlan, schedule_id: str) -> str:
    """Describes the plan in a sentence. Equal plans share a cache entry, because a list may show
    hundreds."""
    return _explanation(plan, schedule_id if has_hashed_fields(plan) else "")


def _shown_definition(state: State, view: ScheduleView) -> wire.ScheduleDefinition:
    """Returns `schedule_definition` with the effective failure rule of its workflow."""
    definition = schedule_definition(view)
    if view.workflow is None or view.workflow.template:
        return definition
    text = text_with_effective_rule(state, view.payload, view.workflow.steps)
    return msgspec.structs.replace(definition, workflow=msgspec.Raw(text))


def full_definition(state: State, view: ScheduleView) -> bytes:
    """Returns the definition as JSON, with tenant prefixes and with payloads in their stored,
    possibly encrypted, form."""
    token = PRINCIPAL.set(ANYBODY)
    try:
        definition = encode_json(_shown_definition(state, view))
        return b'{"id":%b,%b' % (encode_json(view.id), definition[1:])
    finally:
        PRINCIPAL.reset(token)


def render_schedule(state: State, view: ScheduleView) -> wire.ScheduleView:
    return wire.ScheduleView(**_fields(state, view))


def _fields(state: State, view: ScheduleView) -> dict[str, Any]:
    return {
        **msgspec.structs.asdict(_shown_definition(state, view)),
        "schedule_id": without_tenant(view.id),
        "id": without_tenant(view.id),
        "job_id": without_tenant(view.id),
        "status": view.status,
        "ended_reason": view.ended or None,
        "created_by": view.spec.created_by,
        "starts": None if view.workflow is None else "workflow",
        "paused": view.paused,
        "note": view.note or None,
        "explanation": explain_schedule(view.plan, view.id),
        "version": view.version,
        "next_run": time_field(view.next_fire_ms),
        "next_nominal": time_field(view.next_nominal_ms) if view.next_fire_ms else None,
        "last_run": time_field(view.last_fire_ms),
        "last_job_id": str(view.last_job_id) if view.last_job_id else None,
        "run_count": view.run_count,
        "skipped_count": view.skipped_count,
        "running": len(view.running),
        "running_jobs": [str(job_id) for job_id in view.running[-RUNNING_SHOWN_MAX:]],
        "buffered": count_waiting_runs(view),
        "recent": [
            wire.Outcome(
                str(each.job_id),
                STATUS[each.state],
                time_field(each.nominal_ms),
                time_field(each.ended_ms),
            )
            for each in view.recent
        ],
        "created_at": time_field(view.created_ms),
    }


def render_changed(
    state: State,
    outcome: Literal["created", "changed", "unchanged"],
    view: ScheduleView,
    before: ScheduleView | None,
) -> wire.ScheduleChange:
    """Builds the response of a PUT or PATCH, with a readable summary of the change."""
    changes = (
        field_changes(_shown_definition(state, before), _shown_definition(state, view))
        if before
        else []
    )
    if before is None:
        text = f"the first run is {_next_text(view.next_fire_ms)}"
    else:
        text = change_text(changes, before.next_fire_ms, view.next_fire_ms)
    return wire.ScheduleChange(
        **_fields(state, view), outcome=outcome, changes=changes, change_explanation=text
    )


def render_resumed(
    state: State, view: ScheduleView, missed: list[MissedRange]
) -> wire.ScheduleResumed:
    return wire.ScheduleResumed(
        **_fields(state, view),
        left_out=sum(each.count for each in missed),
        left_out_first=time_field(min((each.first_ms for each in missed), default=0)),
        left_out_last=time_field(max((each.last_ms for each in missed), default=0)),
        more=any(each.reason == "uncounted" for each in missed),
    )


def field_changes(
    before: wire.ScheduleDefinition, after: wire.ScheduleDefinition
) -> list[wire.FieldChange]:
    """Lists the fields that differ between two definitions, in document order."""
    old, new = _values_of(before), _values_of(after)
    return [wire.FieldChange(name, old[name], new[name]) for name in new if old[name] != new[name]]


def _values_of(definition: wire.ScheduleDefinition) -> dict[str, Any]:
    """Converts a definition to a dict. A number such as 1e999 cannot be decoded and stays a
    string."""
    text = msgspec.json.encode(definition)
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.ValidationError:
        values: dict[str, Any] = decode_any_numbers(text)
        return values


def change_text(changes: list[wire.FieldChange], before_ms: int, after_ms: int) -> str:
    """Summarizes the changed fields and their effect on the next run in one sentence."""
    if not changes:
        return "nothing changed"
    summary = "; ".join(map(_change_text, changes))
    if before_ms == after_ms:
        return f"{summary}; the next run stays {_next_text(after_ms)}"
    return f"{summary}; the next run is {_next_text(after_ms)} instead of {_next_text(before_ms)}"


def _change_text(change: wire.FieldChange) -> str:
    before, after = change.before, change.after
    if change.field == "workflow":
        return "workflow: changed"
    if not PRINCIPAL.get().sees_payloads:
        if change.field in HIDDEN_CHANGES:
            return f"{change.field}: changed"
        before, after = redact_payloads(before), redact_payloads(after)
    return f"{change.field}: {_short(before)} -> {_short(after)}"


def _next_text(epoch_ms: int) -> str:
    return time_text(epoch_ms) or "none"


def _short(value: Any) -> str:
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    return text if len(text) <= 80 else text[:79] + "…"
