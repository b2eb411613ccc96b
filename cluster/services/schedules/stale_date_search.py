"""Finds the dates that `rerun --stale` repeats.

With two dates, the search starts from that range only. A date is also repeated if its input still
waits in a backfill, or if it was skipped and one of its inputs is repeated. A running date is
repeated after that run. If a date needs an expired event that no ledger has, the event's sender is
repeated too, or with `--no-downstream` the date is left out.
"""

from collections import defaultdict, deque
from graphlib import CycleError, TopologicalSorter

from cluster.actors.schedules.interval_planning import IntervalPlanner, counting_backwards
from cluster.actors.schedules.reason_texts import name_of
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.ledgers.lineage import Date, users_of
from cluster.machine.reducers.ledgers.sent_events import recorded_event
from cluster.machine.reducers.schedules.overlap import assured_times
from cluster.machine.state import State
from cluster.machine.stored.jobs.lifecycle import RUNNING
from cluster.machine.stored.schedules.rows import (
    BACKFILL_NOMINALS_MAX,
    UNKNOWN_EVENT,
    Input,
    Interval,
    Ledger,
    by_time,
    without,
)
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.schedules.run_of_request import may_use_schedule
from cluster.services.schedules.runs_by_date import RunPeriod, date_of_run
from quorate.wire.schedule_logical_time import LogicalTime

WARNINGS_MAX = 20


def _queued_spans(state: State, schedule_id: str) -> list[Date]:
    """Returns the intervals that wait in a schedule's backfills. Adjacent ones are joined."""
    row, ledger = (
        state.tables.schedules.get(schedule_id),
        state.tables.ledgers.by_id.get(schedule_id),
    )
    if row is None or row.waiting is None or ledger is None:
        return []
    spans = list[Interval]()
    for backfill in row.waiting.backfills.values():
        starts = backfill.runs.starts if backfill.runs is not None else {}
        for nominal_ms in sorted((*backfill.waiting, *backfill.buffer)):
            start_ms = starts.get(nominal_ms, 0)
            if spans and spans[-1].nominal_ms == start_ms:
                start_ms = spans.pop().begin_ms
            spans.append(Interval(nominal_ms, start_ms, row.plan.timezone))
    return [(ledger, each) for each in spans]


class _Visited:
    """The dates and the parts of trimmed ranges that a search has reached."""

    def __init__(self) -> None:
        self._dates = set[tuple[str, int]]()
        self._ranges = defaultdict[str, list[Interval]](list)

    def add(self, ledger: Ledger, interval: Interval) -> list[Date]:
        """Adds a date or a range, and returns what is new of it."""
        if interval.is_trimmed_range:
            parts = [interval]
            for each in self._ranges[ledger.schedule_id]:
                parts = without(parts, each)
            self._ranges[ledger.schedule_id] += parts
            return [(ledger, part) for part in parts]
        if (key := (ledger.schedule_id, interval.nominal_ms)) in self._dates:
            return []
        self._dates.add(key)
        return [(ledger, interval)]

    def reached(self, ledger: Ledger, interval: Interval) -> list[Date]:
        """Returns what has been added of a date or a range."""
        if not interval.is_trimmed_range:
            is_added = (ledger.schedule_id, interval.nominal_ms) in self._dates
            return [(ledger, interval)] if is_added else []
        return [
            (ledger, interval.part(each.begin_ms, each.nominal_ms))
            for each in self._ranges[ledger.schedule_id]
            if interval.overlaps(each.begin_ms, each.nominal_ms)
        ]


class StaleDateSearch:
    """Finds the stale dates of a period, and the senders of the expired events that they need.

    `downstream` adds the stale dates that were built on the period, and all dates that the repair
    would make stale. Without it no date is added, and a date that would wait in vain is left out.
    `warnings` explains which dates expired events have added or removed.
    """

    def __init__(self, state: State, *, downstream: bool) -> None:
        self._state, self._downstream = state, downstream
        self._visited = _Visited()
        self._pending = deque[tuple[Date, list[Interval]]]()  # each range with its dates
        self._found = defaultdict[str, dict[int, Interval]](dict)
        self._upstream = defaultdict[str, list[str]](list)
        self._notes = list[str]()
        self.warnings = list[str]()

    def run(self, ledger: Ledger, period: RunPeriod) -> Yielding[dict[str, list[Interval]]]:
        """Returns the dates to repeat by schedule, upstream schedules first."""
        for date in (yield from self._stale_dates(ledger, period)):
            yield from self._add(date)
        while self._pending:
            yield from self._follow(*self._pending.popleft())
        self.warnings += self._notes
        if (more := len(self.warnings) - WARNINGS_MAX) > 0:
            self.warnings[WARNINGS_MAX:] = [f"{more} more warnings are not shown."]
        return {
            schedule_id: sorted(self._found[schedule_id].values(), key=by_time)
            for schedule_id in self._in_order()
            if may_use_schedule(self._state, schedule_id)
        }

    def _in_order(self) -> list[str]:
        """A backfill may start a run at once, so the events upstream must be withdrawn before."""
        graph = {each: self._upstream[each] for each in self._found}
        try:
            return [each for each in TopologicalSorter(graph).static_order() if each in graph]
        except CycleError:
            return [*graph]

    def _planner(self, ledger: Ledger) -> IntervalPlanner | None:
        """Returns None if the schedule has been deleted during the search."""
        if (row := self._state.tables.schedules.get(ledger.schedule_id)) is None:
            return None
        return IntervalPlanner(self._state, row, counting_backwards(row.plan))

    def _stale_dates(self, ledger: Ledger, period: RunPeriod) -> Yielding[list[Date]]:
        """Returns the stale dates in a period, or downstream of it. A date also counts if one of
        its inputs waits in a backfill, because the start of that run makes it stale."""
        pending, visited, stale = deque[Date](), _Visited(), list[Date]()
        sources = set[str]()
        if (planner := self._planner(ledger)) is not None:
            parts = yield from planner.trimmed_parts(period.from_ms, period.until_ms)
            pending += ((ledger, part) for part in parts)
        for each in [*ledger.unsettled, *ledger.intervals]:
            if not each.is_trimmed_range and period.contains(each.nominal_ms, date_of_run(each)):
                pending.append((ledger, each))
            yield
        while pending:
            for date in visited.add(*pending.popleft()):
                if date[1].is_stale:
                    stale.append(date)
                sources.update(_sources_of(*date))
                if self._downstream:
                    pending += users_of(self._state, date)
            yield
        for schedule_id in sorted(sources):
            for span in _queued_spans(self._state, schedule_id):
                for reader, user in users_of(self._state, span):
                    if user.may_have_data or user.was_passed_over:
                        stale += visited.reached(reader, user)
                yield
        return stale

    def _widened(self, ledger: Ledger, interval: Interval) -> Yielding[Interval]:
        if interval.is_trimmed_range and (planner := self._planner(ledger)) is not None:
            return (yield from planner.widened(interval))
        return interval

    def _dates_of(self, ledger: Ledger, whole: Interval) -> Yielding[list[Interval]]:
        """Returns the dates with data that an interval or a widened range stands for."""
        if whole.is_trimmed_range and (planner := self._planner(ledger)) is not None:
            times = range(whole.nominal_ms + 1)
            return (yield from planner.divide(whole, times, BACKFILL_NOMINALS_MAX))
        return [whole] if whole.run_id and not whole.was_passed_over else []

    def _add(self, date: Date) -> Yielding[None]:
        ledger, interval = date
        for new in self._visited.add(ledger, (yield from self._widened(ledger, interval))):
            dates = yield from self._dates_of(*new)
            self._found[ledger.schedule_id].update((each.nominal_ms, each) for each in dates)
            self._pending.append((new, dates))
        yield

    def _follow(self, whole: Date, dates: list[Interval]) -> Yielding[None]:
        """Adds the senders that these dates need, and the users of the dates."""
        ledger = whole[0]
        is_visible, left_out = may_use_schedule(self._state, ledger.schedule_id), 0
        for each in dates:
            if is_visible and not (yield from self._add_senders(ledger, each)):
                self._found[ledger.schedule_id].pop(each.nominal_ms, None)
                left_out += 1
            yield
        are_all_left_out = 0 < left_out == len(dates)
        if self._downstream and not are_all_left_out:
            for user in [*users_of(self._state, whole)]:
                yield from self._add(user)

    def _add_senders(self, ledger: Ledger, interval: Interval) -> Yielding[bool]:
        """Adds the senders of the expired events that a date needs. Returns False if the date
        would wait in vain."""
        senders, notes = list[Date](), list[str]()
        inputs = interval.facts.inputs if interval.run_id else ledger.assumed_inputs(interval)
        for used in inputs:
            if not used.event:
                continue
            if used.schedule_id not in (ledger.schedule_id, *self._upstream[ledger.schedule_id]):
                self._upstream[ledger.schedule_id].append(used.schedule_id)
            if self._is_in_ledger(ledger, interval, used):
                continue
            if (needed := (yield from self._senders_to_repeat(used))) == []:
                continue
            text = _expiry_text(ledger, interval, used)
            may_add = self._downstream and may_use_schedule(self._state, used.schedule_id)
            if needed is None or not may_add:
                self.warnings.append(f"{text} The date is left out: send the event, and try again.")
                return False
            name = f"{name_of(needed[0][1])} of {without_tenant(used.schedule_id)}"
            notes.append(f"{text} Its sender, {name}, is repeated too.")
            senders += needed
        self._notes += notes
        for sender in senders:
            yield from self._add(sender)
        return True

    def expired_event(self, ledger: Ledger, intervals: list[Interval]) -> Yielding[str]:
        """Describes the first event that a repeat of these dates would wait for in vain, or returns
        "". Only the events that the dates have received before are known."""
        self._found[ledger.schedule_id] = {each.nominal_ms: each for each in intervals}
        for each in intervals:
            recorded = ledger.find_date(each.nominal_ms)
            for used in recorded.facts.inputs if recorded else ledger.assumed_inputs(each):
                if not used.event or self._is_in_ledger(ledger, each, used):
                    continue
                if (yield from self._senders_to_repeat(used)) != []:
                    return _expiry_text(ledger, each, used)
            yield
        return ""

    def _is_in_ledger(self, ledger: Ledger, interval: Interval, used: Input) -> bool:
        """Returns whether the producer's ledger would answer a date's wait for this event."""
        workflow = self._state.tables.schedule_workflows.find(ledger.schedule_id)
        time = LogicalTime(
            interval.nominal_ms,
            interval.start_ms,
            interval.timezone,
            start_timezone=ledger.zone_at(interval.start_ms),
        )
        waits = [step.wait for step in workflow.steps if step.wait] if workflow else []
        answers = []
        for wait in waits:
            name = time.filled(wait.event.encode()).decode()
            if name and used.event in (name, UNKNOWN_EVENT):
                may_ask = name != wait.event and not wait.takes
                answers.append(
                    may_ask and recorded_event(self._state, name, interval, is_repeat=True)
                )
        return bool(answers) and all(answers)

    def _senders_to_repeat(self, used: Input) -> Yielding[list[Date] | None]:
        """Returns the dates that must run again for an event to arrive, or None if its sender is
        unknown."""
        events = self._state.tables.events
        if used.event != UNKNOWN_EVENT and events.is_within_ttl(used.event):
            return []
        if (upstream := self._state.tables.ledgers.by_id.get(used.schedule_id)) is None:
            return None
        recorded = upstream.overlapping(used.from_ms, used.until_ms)
        parts = upstream.trimmed_parts(used.from_ms, used.until_ms)
        is_known, needed = False, list[Date]()
        coming = assured_times(self._state, used.schedule_id)
        for each in (*parts, *(e for e in recorded if not e.is_trimmed_range)):
            whole = yield from self._widened(upstream, each)
            for sender in (yield from self._dates_of(upstream, whole)):
                is_known, at_ms = True, sender.nominal_ms
                is_kept = used.event == UNKNOWN_EVENT and any(
                    not event.is_overdue for event in events.sent_by(used.schedule_id, at_ms)
                )
                is_coming = at_ms in coming or at_ms in self._found.get(used.schedule_id, ())
                if not (is_kept or is_coming or sender.state == RUNNING):
                    needed.append((upstream, whole))
        return needed if is_known else None


def _sources_of(ledger: Ledger, interval: Interval) -> list[str]:
    """Returns the ids of the schedules that a date may have used, including its own."""
    inputs = ledger.assumed_inputs(interval) if interval.is_range else interval.facts.dependencies
    return [ledger.schedule_id, *(each.schedule_id for each in inputs)]


def _expiry_text(ledger: Ledger, interval: Interval, used: Input) -> str:
    event = f"the event {without_tenant(used.event)}"
    if used.event == UNKNOWN_EVENT:
        event = f"an event of {without_tenant(used.schedule_id)}"
    name = f"{name_of(interval)} of {without_tenant(ledger.schedule_id)}"
    return f"{name} needs {event}, which is no longer kept."
