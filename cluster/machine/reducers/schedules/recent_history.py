"""The recent history of a schedule: its last events. `recent_outcomes` has its last runs.

The history is small, because there may be hundreds of thousands of schedules. Launches are not
stored as events, since every job carries its schedule and nominal time. Consecutive events of the
same kind are merged, so a schedule that skips every minute keeps one event for the whole day.
"""

from collections.abc import Sequence

from cluster.machine.base.schedule_timing_types import MissedRange
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_5
from cluster.machine.reducers.ledgers.updates import record_skip
from cluster.machine.state import State
from cluster.machine.stored.schedules.rows import ScheduleEvent, ScheduleRow

EVENTS_MAX = 20
REASONS_MAX = 50  # distinct reasons in the totals; the leader uses about a dozen

LAUNCH_KINDS = frozenset(("launched", "late", "triggered", "backfilled"))
NOT_RUN_KINDS = frozenset(("skipped", "missed", "merged"))
MERGEABLE_KINDS = NOT_RUN_KINDS | {"buffered"}
MERGED = "merged"


def record_event(
    state: State,
    row: ScheduleRow,
    effects: Effects,
    kind: str,
    *,
    nominal_ms: int = 0,
    last_ms: int = 0,
    count: int = 1,
    reason: str = "",
    job_id: int = 0,
) -> None:
    """Emit a schedule event as an effect, and store it unless it is a launch."""
    event = ScheduleEvent(
        at_ms=state.now_ms,
        kind=kind,
        nominal_ms=nominal_ms,
        last_ms=last_ms or nominal_ms,
        count=count,
        reason=reason,
        job_id=job_id,
    )
    effects.schedule_events.append((row.id, event))
    if kind in LAUNCH_KINDS:
        return
    if kind in NOT_RUN_KINDS:
        row.skipped_count += count
        _count_missed(state, reason, count)
        if (ledger := state.tables.ledgers.by_id.get(row.id)) is not None:
            record_skip(ledger, nominal_ms, event.last_ms, reason)
    _store_event(row, event, keeps_catchup=state.level >= LEVEL_5)


def _count_missed(state: State, reason: str, count: int) -> None:
    is_tracked = reason in state.missed_occurrences or len(state.missed_occurrences) < REASONS_MAX
    name = reason if is_tracked else "other"
    state.missed_occurrences[name] = state.missed_occurrences.get(name, 0) + count


def _store_event(row: ScheduleRow, event: ScheduleEvent, keeps_catchup: bool) -> None:
    """Store or merge an event. With `keeps_catchup`, the latest catch-up event is never evicted,
    because it shows which runs were late."""
    if row.events is None:
        row.events = []
    events = row.events
    last = events[-1] if events else None
    if last is not None and _can_merge(last, event):
        events[-1] = ScheduleEvent(
            at_ms=last.at_ms,
            kind=last.kind,
            nominal_ms=last.nominal_ms,
            last_ms=event.last_ms,
            count=last.count + event.count,
            reason=last.reason,
            job_id=last.job_id,
        )
        return
    events.append(event)
    if len(events) > EVENTS_MAX:
        catchups = [index for index, each in enumerate(events) if each.kind == "catchup"]
        del events[keeps_catchup and catchups == [0]]


def _can_merge(last: ScheduleEvent, event: ScheduleEvent) -> bool:
    return (
        event.kind in MERGEABLE_KINDS
        and (last.kind, last.reason) == (event.kind, event.reason)
        and last.last_ms < event.nominal_ms
    )


def record_missed(
    state: State, row: ScheduleRow, missed: Sequence[MissedRange], effects: Effects
) -> None:
    """Record occurrences that the leader decided not to launch."""
    for each in missed:
        kind = "merged" if each.reason == MERGED else "missed"
        record_event(
            state,
            row,
            effects,
            kind,
            nominal_ms=each.first_ms,
            last_ms=each.last_ms,
            count=each.count,
            reason=each.reason,
        )
