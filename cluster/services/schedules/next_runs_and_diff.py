"""Shows a schedule's next runs, previews a new schedule, and diffs a change."""

from datetime import datetime
from typing import NamedTuple

from msgspec import UNSET, Raw
from msgspec.structs import replace

from cluster.actors.chore_scheduler import next_slice
from cluster.actors.node_parts import NodeParts
from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.machine.views import ScheduleView
from cluster.policy.timing import (
    TIMING_VERSIONS,
    Occurrence,
    OmittedInstant,
    TimingError,
    format_zoned_time,
)
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.times import time_field
from cluster.services.jobs.job_options import spec_of
from cluster.services.jobs.request_to_job_groups import (
    callback_of,
    locks_keys_and_notes,
    to_epoch_ms,
)
from cluster.services.schedules.create_and_update import find, patched_request, put_schedule_command
from cluster.services.schedules.management import replacing_work
from cluster.services.schedules.query_parameters import DiffQuery, NextQuery
from cluster.services.schedules.render import (
    explain_schedule,
    field_changes,
    schedule_definition,
    timestamp_text,
)
from cluster.services.schedules.request_to_plan import plan_of, timing_problem
from cluster.settings import Settings
from quorate.wire import schedules as wire


async def next_runs(node: NodeParts, schedule_id: str, query: NextQuery) -> wire.Forecast:
    view = find(node, schedule_id)
    upcoming = UpcomingRuns(
        node,
        view.plan,
        view.id,
        _remaining_executions(view.max_executions, view.executions),
    )
    after_ms = _after_ms(node, query.after)
    return await _forecast(upcoming, after_ms, query.count, query.omitted, exists=True)


async def preview_schedule(node: NodeParts, request: wire.PreviewRequest) -> wire.Forecast:
    now_ms = node.clock.now_ms()
    schedule_id = request.id or ""
    _check_job(request, node.settings)
    plan = await validated_plan(node, plan_of(request, now_ms), request, schedule_id, now_ms)
    after_ms = _after_ms(node, request.after)
    upcoming = UpcomingRuns(node, plan, schedule_id, request.max_executions)
    return await _forecast(upcoming, after_ms, request.count, request.omitted, exists=False)


def _check_job(request: wire.PreviewRequest, settings: Settings) -> None:
    """Validates the job fields that are given. Any of them may be left out. Raises ProblemError."""
    spec_of(replace(request, name="preview") if request.name is UNSET else request, settings)
    callback_of(request.on_success, "/on_success", settings)
    callback_of(request.on_failure, "/on_failure", settings)
    locks_keys_and_notes(request)


async def validated_plan(
    node: NodeParts,
    plan: TimingPlan,
    request: wire.ScheduleRequest,
    schedule_id: str,
    now_ms: int,
) -> TimingPlan:
    """Validates the plan and returns its canonical form. Raises ProblemError."""
    try:
        plan, _ = await node.planner.plan_put(plan, schedule_id, now_ms)
    except TimingError as error:
        raise timing_problem(error, request) from None
    return plan


class UpcomingRuns(NamedTuple):
    """Computes a schedule's upcoming runs. `left` is the number of runs remaining, or None for no
    limit."""

    node: NodeParts
    plan: TimingPlan
    schedule_id: str
    left: int | None

    async def after(
        self, after_ms: int, count: int, omitted: bool = False
    ) -> tuple[list[Occurrence | OmittedInstant], bool]:
        """Returns the next `count` occurrences after `after_ms`, and whether the schedule ends with
        them."""
        planner, now_ms = self.node.planner, self.node.clock.now_ms()
        remaining = self.left
        if remaining and after_ms > now_ms:
            before, _ = await planner.nominals(
                self.plan, self.schedule_id, now_ms + 1, after_ms + 1, remaining
            )
            remaining -= len(before)
        if remaining == 0 and after_ms >= now_ms:
            return [], True
        found, is_complete = await planner.preview(
            self.plan, self.schedule_id, after_ms, count, omitted
        )
        if remaining is None:
            return found, is_complete
        runs = [n for n, each in enumerate(found, 1) if _is_run(each) and each.nominal_ms > now_ms]
        if len(runs) < remaining:
            return found, is_complete
        past_count = sum(each.nominal_ms <= now_ms for each in found)
        return found[: runs[remaining - 1] if remaining else past_count], True


def _is_run(each: Occurrence | OmittedInstant) -> bool:
    return isinstance(each, Occurrence)


def _remaining_executions(max_executions: int, executions: int) -> int | None:
    return max(max_executions - executions, 0) if max_executions else None


async def _forecast(
    upcoming: UpcomingRuns, after_ms: int, count: int, omitted: bool, *, exists: bool
) -> wire.Forecast:
    found, complete = await upcoming.after(after_ms, count, omitted)
    plan, schedule_id = upcoming.plan, upcoming.schedule_id
    return wire.Forecast(
        schedule_id=without_tenant(schedule_id) if exists else None,
        timezone=plan.timezone,
        explanation=explain_schedule(plan, schedule_id),
        releases=TIMING_VERSIONS,
        next=[occurrence_view(each, plan.timezone) for each in found],
        complete=complete,
    )


async def diff_schedule(
    node: NodeParts, view: ScheduleView, fields: dict[str, Raw], query: DiffQuery
) -> wire.ScheduleDiff:
    """Shows what changing these fields would do to the schedule's next runs."""
    with replacing_work(node, view.id, fields):
        requested = patched_request(node, view, fields)
        command = await put_schedule_command(node, requested, view.id, view)
    plan = command.plan
    assert plan is not None
    after_ms = _after_ms(node, query.after)
    old_remaining, new_remaining = (
        _remaining_executions(each.max_executions, view.executions) for each in (view, command)
    )
    old_runs = UpcomingRuns(node, view.plan, view.id, old_remaining)
    new_runs = UpcomingRuns(node, plan, view.id, new_remaining)
    before, is_old_complete = await old_runs.after(after_ms, query.count)
    after, is_new_complete = await new_runs.after(after_ms, query.count)
    until_ms = _compared_until_ms((before, is_old_complete), (after, is_new_complete))
    old = {each.nominal_ms for each in before}
    new = {each.nominal_ms for each in after}
    added = [o for o in after if o.nominal_ms not in old and o.nominal_ms <= until_ms]
    removed = [o for o in before if o.nominal_ms not in new and o.nominal_ms <= until_ms]
    old_definition = schedule_definition(view)
    await next_slice()  # Each definition may list tens of thousands of times.
    new_definition = schedule_definition(command)
    await next_slice()
    return wire.ScheduleDiff(
        schedule_id=without_tenant(view.id),
        changes=field_changes(old_definition, new_definition),
        explanation_before=explain_schedule(view.plan, view.id),
        explanation_after=explain_schedule(plan, view.id),
        before=[occurrence_view(each, view.plan.timezone) for each in before],
        after=[occurrence_view(each, plan.timezone) for each in after],
        added=[occurrence_view(each, plan.timezone) for each in added],
        removed=[occurrence_view(each, view.plan.timezone) for each in removed],
        until=time_field(until_ms),
    )


def _compared_until_ms(*parts: tuple[list[Occurrence | OmittedInstant], bool]) -> int:
    """Returns the time up to which lists of occurrences can be compared: the earliest end of a
    truncated list, or the last occurrence if none is truncated.
    """
    ends = [found[-1].nominal_ms for found, is_complete in parts if found and not is_complete]
    if ends:
        return min(ends)
    return max((found[-1].nominal_ms for found, _ in parts if found), default=0)


def _after_ms(node: NodeParts, after: datetime | None) -> int:
    return node.clock.now_ms() if after is None else max(to_epoch_ms(after, "/after"), 0)


def occurrence_view(occurrence: Occurrence | OmittedInstant, timezone: str) -> wire.Occurrence:
    if isinstance(occurrence, OmittedInstant):
        note = wire.Note(occurrence.reason, occurrence.text)
        return wire.Occurrence(
            utc=timestamp_text(occurrence.nominal_ms),
            local=format_zoned_time(occurrence.nominal_ms, timezone),
            nominal_at=time_field(occurrence.nominal_ms),
            runs=False,
            reason=occurrence.reason,
            note=occurrence.text,
            notes=[note],
        )
    return wire.Occurrence(
        utc=timestamp_text(occurrence.fire_ms),
        local=format_zoned_time(occurrence.fire_ms, timezone),
        nominal_at=time_field(occurrence.nominal_ms),
        runs=True,
        reason=None,
        note="; ".join(note.text for note in occurrence.notes) or None,
        notes=[wire.Note(note.code, note.text) for note in occurrence.notes],
    )
