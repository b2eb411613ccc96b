"""Converts jobs to their API representation, with RFC 3339 times and unparsed payloads.

Payloads were validated as JSON on submission. Outputs come from workers, so they are checked before
they are embedded in a response.
"""

from functools import lru_cache
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import output_as_json
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.attempt_cost import Spent, to_micros
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.machine.views import JobView
from cluster.policy.dispatch.gates import first_blocking_gate
from cluster.projections.gate_facts_from_job_view import gate_inputs_of
from cluster.services.access.payload_redaction import visible_error
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.times import time_field
from cluster.services.jobs.job_options import placement_fields, spec_fields
from quorate.wire import jobs as wire
from quorate.wire.jobs import TimelineEvent
from quorate.wire.parsing.encoded_attributes import (
    given_key,
)

NULL = msgspec.Raw(b"null")
KILLED_CHILDREN = (
    "The function returned, but its child processes were killed, so their work may be incomplete. "
    "Such a job runs again if its task has children_must_finish=True."
)


def seconds_or_none(duration_ms: int) -> float | None:
    return duration_ms / 1000 if duration_ms else None


def format_worker_id(worker_id: int) -> str | None:
    return f"w{worker_id}" if worker_id else None


def output_json(output: bytes | None) -> msgspec.Raw:
    """Returns a worker's output as JSON. Output that is not JSON text becomes a string."""
    return NULL if output is None else msgspec.Raw(output_as_json(output))


def total_timeout_seconds(view: JobView) -> float | None:
    """Reconstructs the submitted total timeout. It is rounded, because the deadline was computed a
    few ms before the job was created."""
    if not view.deadline_ms:
        return None
    total_ms = view.deadline_ms - view.created_ms
    return round(total_ms / 1000, 1) if total_ms > 1000 else total_ms / 1000


def pending_reason(view: JobView) -> str | None:
    """Returns the `reason` why a job is pending, or None if it is not pending."""
    if view.is_stopped:
        return "stopped"
    if view.state == lifecycle.READY:
        return first_blocking_gate(gate_inputs_of(view)) or lifecycle.REASON[view.state]
    if view.run_at_ms == lifecycle.BLOCKED_DUE_MS:
        return "locks" if view.needs_lock else "dependencies"
    return "waiting" if view.is_away else lifecycle.REASON.get(view.state)


def render_job(
    view: JobView, progress: tuple[float | None, str | None] | None = None, ends_ms: int = 0
) -> wire.JobView:
    """Returns a live job, dead letter or finished job as clients see it."""
    spec, state = view.spec, view.state
    text_id = str(view.id)
    is_delayed = state in (lifecycle.SCHEDULED, lifecycle.RETRYING)
    due = time_field(view.run_at_ms)
    notes = decode_notes(view.notes)
    return replace(
        view_of_spec(spec, PRINCIPAL.get().prefix),
        job_id=text_id,
        id=text_id,
        status=lifecycle.STATUS[state],
        reason=pending_reason(view),
        attempt=view.attempt,
        failures=view.failures,
        payload=msgspec.Raw(view.payload.rstrip()) if view.payload else NULL,
        created_at=time_field(view.created_ms),
        scheduled_at=due,
        next_run=due if is_delayed else None,
        started_at=time_field(view.started_ms),
        finished_at=time_field(view.finished_ms),
        worker_id=format_worker_id(view.worker_id),
        error_message=visible_error(view.error_message) or None,
        error_type=view.error_type or None,
        output=output_json(view.output),
        output_types=view.output_types or msgspec.UNSET,
        unique_key=given_key(spec.queue, view.unique_key) if view.unique_key else None,
        schedule_id=without_tenant(view.schedule_id) if view.schedule_id else None,
        nominal_at=time_field(view.nominal_ms),
        expires_at=time_field(view.expires_at_ms),
        total_timeout_seconds=total_timeout_seconds(view),
        progress=wire.Progress(*progress, time_field(ends_ms)) if progress is not None else None,
        keys={without_tenant(key.name): key.value for key in view.keys} if view.keys else None,
        placement=None if view.wants is None else _placement(view.wants, view.unmet),
        description=notes.description or None,
        metadata=notes.metadata or None,
        parent_job_id=str(notes.parent) if notes.parent else msgspec.UNSET,
        cost=_cost(view) if view.spent is not None or view.uses else None,
        warnings=_warnings(view) if view.uses else msgspec.UNSET,
    )


@lru_cache(maxsize=1024)
def view_of_spec(spec: JobSpec, prefix: str) -> wire.JobView:
    return wire.JobView(
        "", created_by=spec.created_by, contract=spec.contract or None, **spec_fields(spec, prefix)
    )


def _warnings(view: JobView) -> list[str] | msgspec.UnsetType:
    last = view.uses[-1]
    if view.state != lifecycle.COMPLETED or last.attempt != view.attempt:
        return msgspec.UNSET
    facts = {KILLED_CHILDREN: last.killed_children, wire.RETURNED_AFTER_STOP: last.saw_stop}
    return [warning for warning, applies in facts.items() if applies] or msgspec.UNSET


def _cost(view: JobView) -> Any:
    spent = view.spent or Spent()
    measured = [use for use in view.uses if use.cpu_us or use.memory_bytes]
    if view.spent is None and not measured:
        return None
    uses = [wire.UseAnswer(e.attempt, e.cpu_us / 1e6, e.memory_bytes or None) for e in measured]
    return wire.CostAnswer(to_micros(spent.paid), to_micros(spent.wasted), uses)


def _placement(wants: Wants, unmet: str) -> Any:
    return wire.PlacementAnswer(**placement_fields(wants), unmet=unmet or None)


def timeline(view: JobView) -> list[TimelineEvent]:
    """Returns the events of a job's timeline, oldest first."""
    events = [TimelineEvent(time_field(view.created_ms), "created", None, None, None)]
    attempts = view.attempts or []
    for a in attempts:
        worker = format_worker_id(a.worker_id)
        events.append(TimelineEvent(time_field(a.started_ms), "started", a.number, worker, None))
        detail = _error_text(a.error_type, a.error_message)
        events.append(TimelineEvent(time_field(a.ended_ms), a.outcome, a.number, worker, detail))
    last_ended_attempt = attempts[-1].number if attempts else 0
    if view.started_ms and view.attempt > last_ended_attempt:
        events.append(
            TimelineEvent(
                time_field(view.started_ms),
                "started",
                view.attempt,
                format_worker_id(view.worker_id),
                None,
            )
        )
    events.append(
        _last_event(view, bool(last_ended_attempt) and last_ended_attempt == view.attempt)
    )
    return events


def _error_text(error_type: str, message: str) -> str | None:
    message = visible_error(message)
    return f"{error_type}: {message}".removesuffix(": ") if error_type else message or None


def _last_event(view: JobView, is_attempt_listed: bool) -> TimelineEvent:
    """Returns the event for the job's current state or its end. If the final failed attempt is
    already in the timeline, this is a plain `dead_letter` event."""
    attempt = view.attempt or None
    if lifecycle.is_finished(view.state):
        detail = _error_text(view.error_type, view.error_message)
        name = lifecycle.STATUS[view.state]
        if is_attempt_listed and view.state == lifecycle.FAILED:
            name, attempt, detail = "dead_letter", None, None
        return TimelineEvent(time_field(view.finished_ms), name, attempt, None, detail)
    if view.state == lifecycle.RUNNING:
        worker = format_worker_id(view.worker_id)
        return TimelineEvent(None, "running", attempt, worker, None)
    name = "waiting" if view.is_away else lifecycle.REASON[view.state]
    return TimelineEvent(time_field(view.run_at_ms), name, attempt, None, None)
