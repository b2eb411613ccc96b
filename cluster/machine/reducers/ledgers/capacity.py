"""Limits the number of intervals in a schedule's ledger."""

from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.state import State
from cluster.machine.stored.schedules.rows import Interval, Ledger
from cluster.machine.stored.schedules.tables.ledgers import (
    DEFAULT_MAX,
    DEFAULT_MIN,
    DEFAULT_TOTAL,
    ledger_size,
)

# When the schedules with `keep_runs` have INTERVALS_MAX intervals, each is cut to an equal share,
# unless its tenant has at most INTERVALS_SHARE.
INTERVALS_MAX, INTERVALS_SHARE, SHARE_MIN = 1_000_000, 20_000, 10


def _pass_zone_on(trimmed: Interval, later: Interval) -> None:
    if later.start_ms == trimmed.nominal_ms and not later.is_range:
        later.note(start_timezone=trimmed.timezone)


def _ran_or_was_due(state: State, ledger: Ledger, interval: Interval) -> bool:
    """Return False for an old interval that a backfill has only reserved."""
    row = state.tables.schedules.get(ledger.schedule_id)
    due_from_ms = max(ledger.forgotten_ms + 1, 0 if row is None else row.created_ms)
    return interval.run_id > 0 or interval.nominal_ms >= due_from_ms


def ledger_capacity(state: State, ledger: Ledger) -> int:
    """Return how many intervals the ledger may keep. It may keep as many unplanned runs."""
    if not ledger.keep:
        return min(max(DEFAULT_TOTAL // len(state.tables.schedules), DEFAULT_MIN), DEFAULT_MAX)
    owner, added = prefix_owner(ledger.schedule_id), ledger_size(ledger) - ledger.counted
    if state.tables.ledgers.usage.has_room(
        state, owner, added, limit=INTERVALS_MAX, share=INTERVALS_SHARE
    ):
        return ledger.keep
    share = max(INTERVALS_MAX // len(state.tables.run_index), SHARE_MIN)
    return min(ledger.keep, max(share, len(ledger.intervals) - 2 * added))  # shrinks gradually


def trim_ledger(state: State, ledger: Ledger) -> None:
    """Forget the oldest intervals beyond the capacity. Call this after a ledger has grown."""
    capacity = ledger_capacity(state, ledger)
    intervals = ledger.intervals
    while len(intervals) > capacity:
        oldest = intervals.pop(0)
        if intervals and intervals[0].timezone != oldest.timezone and state.level >= LEVEL_15:
            _pass_zone_on(oldest, intervals[0])
        if ledger.keep and state.level >= LEVEL_14 and _ran_or_was_due(state, ledger, oldest):
            ledger.record_trimmed(oldest)
        ledger.forgotten_ms = max(ledger.forgotten_ms, oldest.nominal_ms)
        ledger.forget(oldest)
    if ledger.unplanned:
        for oldest in ledger.unplanned[:-capacity]:
            ledger.forget(oldest)
        ledger.unplanned = ledger.unplanned[-capacity:]
    if ledger.keep or ledger.counted:
        size = ledger_size(ledger) if ledger.keep else 0
        state.tables.ledgers.usage.add(prefix_owner(ledger.schedule_id), size - ledger.counted)
        ledger.counted = size
