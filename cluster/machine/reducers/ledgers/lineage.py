"""Tracks what the dates of pipelines were built from, from feature level 14 on.

A run *uses* the upstream intervals that its sensors and events have waited for, and with
`depends_on_past` also the previous interval. When an interval is repeated, the dates that used it
become *stale*, and so do the dates that used those. The kept events of that interval are withdrawn,
so that they release nobody early.

Invariant: a date stops being stale only when its run starts again from its first step. A rerun from
a later step could keep results that came from the old data.

A date that completes without the data that it began to wait for becomes stale when that data
arrives. A task that is marked before it starts takes over the sensors of the nearest completed
date. An event that is sent by hand to a name with a placeholder makes the dates stale that went
without it or got another payload. It names no producer, so `--stale` must be used on the consumer.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_18
from cluster.machine.state import State
from cluster.machine.stored.hooks.rows import Event, EventOrigin
from cluster.machine.stored.hooks.tables import PREFIX
from cluster.machine.stored.jobs.lifecycle import COMPLETED, RUNNING, SKIPPED
from cluster.machine.stored.schedules.rows import (
    INPUTS_MAX,
    TRIGGERED,
    Backfill,
    Input,
    Interval,
    Ledger,
    UnmetWait,
)
from cluster.machine.stored.schedules.tables.ledgers import INPUT_RUNS_MAX, SAME_DATE_MS
from cluster.machine.stored.workflows.rows import Workflow
from quorate.wire.schedule_logical_time import LogicalTime

Date = tuple[Ledger, Interval]


def date_of_workflow(state: State, flow: Workflow) -> Date | None:
    """Return the interval whose latest run this workflow is. Below level 14, return None."""
    ledger = state.tables.ledgers.by_id.get(flow.schedule_id)
    if ledger is None or flow.logical is None or state.level < LEVEL_14:
        return None
    interval = ledger.find_run(flow.id, flow.logical.nominal_ms)
    return None if interval is None or interval.kind == TRIGGERED else (ledger, interval)


def time_of(ledger: Ledger, interval: Interval) -> LogicalTime:
    return LogicalTime(
        interval.nominal_ms, interval.start_ms, interval.timezone, ledger.schedule_id
    )


# -- recording inputs ------------------------------------------------------------------------------


def record_input(state: State, date: Date, new: Input) -> bool:
    """Record that a date has used these upstream intervals. Return False if it has too many."""
    ledger, interval = date
    upstream = state.tables.ledgers.by_id.get(new.schedule_id)
    used = upstream.overlapping(new.from_ms, new.until_ms) if upstream is not None else []
    inputs = {each.key: each for each in interval.facts.inputs}
    if len(inputs) >= INPUTS_MAX // 2 and new.key not in inputs:
        new = replace(new, event="")  # Further events share one input for each schedule.
    old = inputs.get(new.key, new)
    run_ids = {*old.run_ids, *(each.run_id for each in used if each.run_id)}
    inputs[new.key] = replace(
        new,
        from_ms=min(old.from_ms, new.from_ms),
        until_ms=max(old.until_ms, new.until_ms),
        run_ids=tuple(sorted(run_ids)[-INPUT_RUNS_MAX:]),
    )
    if len(inputs) > INPUTS_MAX:
        return False
    interval.note(inputs=tuple(inputs.values()))
    state.tables.ledgers.index_inputs(ledger, interval)
    outdated = next((each for each in used if each.is_stale), None)
    if upstream is not None and outdated is not None:
        mark_stale(state, [date], time_of(upstream, outdated))
    return True


def record_sensed_input(state: State, date: Date, new: Input) -> bool:
    """Like `record_input`, for a sensor. A repetition may have begun since the sensor's check."""
    if unmet := date[1].facts.unmet:
        date[1].note(unmet=tuple(each for each in unmet if not _meets(new, each)))
    if (upstream := state.tables.ledgers.by_id.get(new.schedule_id)) is not None:
        for each in upstream.overlapping(new.from_ms, new.until_ms):
            if each.state == RUNNING and not has_passed(state, each, new.step):
                mark_stale(state, [date], time_of(upstream, each))
    return record_input(state, date, new)


def _meets(sensed: Input, wait: UnmetWait) -> bool:
    if wait.event or wait.source is None:
        return False
    return sensed.key == wait.source.key if wait.is_assumed else sensed.covers(wait.source)


def has_passed(state: State, interval: Interval, step_id: str) -> bool:
    flow = state.tables.workflows.by_id.get(interval.run_id)
    return flow is not None and any(
        plan.id == step_id and step.state in (COMPLETED, SKIPPED)
        for plan, step in zip(flow.plans, flow.steps, strict=True)
    )


def event_input(sender: Date, name: str) -> Input:
    ledger, interval = sender
    return Input(ledger.schedule_id, interval.begin_ms, interval.nominal_ms, event=name)


def record_received_event(state: State, flow: Workflow, event: Event) -> None:
    """Record that a scheduled workflow has received an event, if another run has sent it."""
    if (date := date_of_workflow(state, flow)) is None:
        return
    date[1].end_event_wait(event.name)
    if (origin := event.origin) is None:
        return
    if (upstream := state.tables.ledgers.by_id.get(origin.schedule_id)) is None:
        return
    sender = upstream.find_date(origin.nominal_ms)
    if origin.is_partial or (sender is None and origin.nominal_ms <= upstream.forgotten_ms):
        sender = Interval(origin.nominal_ms, 0, date[1].timezone)
    if sender is None or sender is date[1]:
        return
    record_input(state, date, event_input((upstream, sender), event.name))
    began_ms = max(sender.started_ms, sender.facts.reopened_ms)
    if origin.is_partial or (sender.state == RUNNING and began_ms > event.sent_ms):
        mark_stale(state, [date], time_of(upstream, sender))


# -- staleness -------------------------------------------------------------------------------------


def abandoned_inputs(state: State, interval: Interval) -> list[Input]:
    """Return the data that a date has waited for and has completed without. A job that the run has
    submitted may still be waiting."""
    if interval.state != COMPLETED:
        return []
    abandoned = []
    for wait in interval.facts.unmet:
        job = state.tables.jobs.get(wait.job_id)
        if wait.source is not None and (job is None or job.state >= COMPLETED):
            abandoned.append(wait.source)
    return abandoned


def users_of(state: State, date: Date, step_id: str | None = None) -> Iterator[Date]:
    """Yield the dates that have used this one directly. With `step_id`, leave out those that have
    only waited for other steps. Trimmed dates come as copied parts of their ranges."""
    ledger, interval = date
    if ledger.depends_on_past and (later := _next_interval(ledger, interval)) is not None:
        yield ledger, later
    for reader, candidate in state.tables.ledgers.possible_users(ledger.schedule_id, interval):
        if candidate is not interval and any(
            each.includes(ledger.schedule_id, interval)
            and (step_id is None or each.step in ("", step_id))
            for each in (*candidate.facts.inputs, *abandoned_inputs(state, candidate))
        ):
            yield reader, candidate
    for reader in state.tables.ledgers.readers(ledger.schedule_id):
        for use in reader.uses:
            if use.schedule_id != ledger.schedule_id:
                continue
            if step_id is not None and use.step not in ("", step_id):
                continue
            from_ms, until_ms = use.time_of_users(interval)
            if reader is ledger and from_ms < until_ms:  # Each date passes the change to the next.
                from_ms, until_ms = max(from_ms, interval.nominal_ms), use.until_ms
            for part in reader.trimmed_parts(from_ms, until_ms):
                yield reader, part
            for each in reader.settled:
                if each.was_passed_over and each.overlaps(from_ms, until_ms):
                    yield reader, each


def _next_interval(ledger: Ledger, interval: Interval) -> Interval | None:
    """Return the interval that starts where this one ends, or the rest of a trimmed range."""
    end_ms = interval.nominal_ms
    at = ledger.position(end_ms + 1)
    for later in (*ledger.intervals[at : at + 1], *ledger.unsettled, *ledger.settled):
        if later.start_ms == end_ms < later.nominal_ms:
            return later.part(end_ms, later.nominal_ms) if later.is_trimmed_range else later
        if later.is_trimmed_range and later.overlaps(end_ms, end_ms + 1):
            return later.part(end_ms, later.nominal_ms)
    return None


def mark_stale(state: State, dates: list[Date], cause: LogicalTime) -> None:
    """Mark these dates and everything that was built on them. A date without data only passes the
    change on."""
    pending, seen = [(date, cause) for date in dates], set[tuple[str, int, int]]()
    while pending:
        (ledger, interval), cause = pending.pop()
        key = ledger.schedule_id, interval.start_ms, interval.nominal_ms
        passes_on = interval.was_passed_over
        if interval.is_stale or key in seen or not (interval.may_have_data or passes_on):
            continue
        seen.add(key)
        if passes_on:
            interval.note(stale_by=cause)  # This counts if a retry ends the skip.
        elif interval.is_trimmed_range:
            interval.note(stale_by=cause, is_skipped=False)
            ledger.record_trimmed(interval)
        else:
            interval.note(stale_by=cause, is_skipped=False)
            cause = time_of(ledger, interval)
        pending += ((user, cause) for user in users_of(state, (ledger, interval)))


def outdate_users(state: State, date: Date, step_id: str | None = None) -> None:
    """Mark the dates that have used this one as stale. `step_id` is as for `users_of`."""
    ledger, interval = date
    has_users = ledger.depends_on_past or state.tables.ledgers.has_users(ledger.schedule_id)
    if has_users and state.level >= LEVEL_14:
        mark_stale(state, [*users_of(state, date, step_id)], time_of(ledger, interval))


def begin_afresh(state: State, date: Date) -> None:
    """Account for a run that starts from its first step."""
    ledger, interval = date
    if interval.extra is not None:
        interval.note(inputs=(), unmet=(), stale_by=None, is_partial=False)
    withdraw_events(state, ledger.schedule_id, interval.nominal_ms)
    outdate_users(state, date)
    if ledger.depends_on_past:
        at = ledger.position(interval.nominal_ms) - 1
        while at >= 0 and ledger.intervals[at].was_passed_over:
            at -= 1
        if at >= 0 and ledger.intervals[at].is_stale:
            mark_stale(state, [date], time_of(ledger, ledger.intervals[at]))
        # A trimmed date may not have held this one back.
        elif (
            at < 0 and (previous := ledger.recorded_at(interval.begin_ms)) and previous.needs_repair
        ):
            mark_stale(state, [date], time_of(ledger, previous))


def on_workflow_restarted(state: State, flow: Workflow) -> None:
    """Account for a workflow that runs all of its steps again."""
    if (date := date_of_workflow(state, flow)) is not None:
        begin_afresh(state, date)


def on_step_reset(state: State, flow: Workflow, step_index: int) -> None:
    """Account for a step that runs again. Call this before the step is reset."""
    if (date := date_of_workflow(state, flow)) is not None:
        step_id = flow.plans[step_index].id
        withdraw_events(state, flow.schedule_id, date[1].nominal_ms, step_id)
        if flow.steps[step_index].state == COMPLETED:
            outdate_users(state, date, step_id)


def awaits_running_dates(state: State, backfill: Backfill) -> bool:
    """Return whether a backfill repeats a running date after that run, instead of skipping it."""
    return (
        backfill.max_parallel > 0 and backfill.overlap == "buffer_all" and state.level >= LEVEL_14
    )


# -- partial runs ----------------------------------------------------------------------------------


def overwritten_by(ledger: Ledger, triggered_ms: int) -> list[Interval]:
    """Return the intervals whose data a run that was triggered at this time may overwrite: an
    earlier one with the same date, the one before it if that has run since, and the one that
    contains it."""
    at = ledger.position(triggered_ms)
    earlier = ledger.intervals[ledger.position(triggered_ms - SAME_DATE_MS) : max(at - 1, 0)]
    same_date = [
        each for each in earlier if each.run_id and triggered_ms <= each.facts.triggered_ms
    ]
    return same_date + [
        each
        for each in ledger.intervals[max(at - 1, 0) : at + 1]
        if each.run_id and each.begin_ms < triggered_ms
        if triggered_ms <= max(each.nominal_ms, each.facts.triggered_ms, each.started_ms - 1)
    ]


def on_partial_run(state: State, ledger: Ledger, triggered_ms: int) -> None:
    """Account for a triggered run of a pipeline that starts or ends."""
    if state.level < LEVEL_14 or not ledger.keep:
        return
    for each in overwritten_by(ledger, triggered_ms):
        each.note(is_partial=True, is_skipped=False)
        outdate_users(state, (ledger, each))


# -- events ----------------------------------------------------------------------------------------


def protects_dates(state: State, schedule_id: str) -> bool:
    """Return whether the dates of a schedule are protected from its triggered and repeated runs.
    Below level 18, that needs an application that owns the schedule."""
    return state.level >= LEVEL_18 or ("schedule", schedule_id) in state.tables.applications.owners


def may_release(state: State, flow: Workflow, origin: EventOrigin | None) -> bool:
    """Return whether an event ends a wait of this workflow. A date needs the event of a complete
    run that is not about to be repeated."""
    if origin is None or date_of_workflow(state, flow) is None:
        return True
    if not protects_dates(state, origin.schedule_id):
        return True
    return not (origin.is_partial or _will_be_repeated(state, origin))


def _will_be_repeated(state: State, origin: EventOrigin) -> bool:
    row = state.tables.schedules.get(origin.schedule_id)
    if row is None or row.waiting is None:
        return False
    return any(
        awaits_running_dates(state, each) and each.runs and origin.nominal_ms in each.runs.starts
        for each in row.waiting.backfills.values()
    )


def withdraw_events(
    state: State, schedule_id: str, nominal_ms: int, step_id: str | None = None
) -> None:
    """Drop the kept events that a date has sent, or only those of one step."""
    ledger = state.tables.ledgers.by_id.get(schedule_id)
    if ledger and (interval := ledger.find_date(nominal_ms)) and interval.facts.sent:
        kept = (each for each in interval.facts.sent if step_id not in (None, each.step))
        interval.note(sent=tuple(kept))
    if not protects_dates(state, schedule_id):
        return
    events = state.tables.events
    for event in events.sent_by(schedule_id, nominal_ms):
        if event.origin is not None and step_id in (None, event.origin.step):
            state.timers.forget_key(PREFIX + event.name, event.expires_ms)
            events.drop(event.name)
