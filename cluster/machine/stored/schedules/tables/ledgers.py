"""The ledger of a schedule: its data intervals in order, each with its latest run or with the
reason why it has none.

An interval keeps its bounds when the schedule's timing changes, and the next interval starts where
the last one ended. Lists, alerts, sensors and backfills read it, and `ledgers.updates` writes it.

From feature level 14 on, a pipeline's ledger still knows the intervals that it has *trimmed*. The
late ones are `unsettled`. The others are `settled`, and merge into ranges whose inputs are known
only as `uses`. A change of an input moves the affected part of a range back to `unsettled`.

Invariant: intervals do not overlap, unless they were recorded below feature level 13. Time that no
interval covers is a *hole*, such as the months between a backfill and the schedule's creation.

The current timing divides settled ranges into dates, even if they ran under an earlier timing.
Beyond 100 late dates, the oldest merge into one range with an estimated count. When a run is
superseded, the dead letters of its undos and teardowns stay until they are purged, but cannot be
replayed.

Missing dates are not late if they lie before the schedule's creation, or if the schedule was
removed from the code. The status `superseded` marks the rest of an interval that a backfill with
the current timing has replaced in part. A skipped date keeps its status, and a new run ends the
skip.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.stored.schedules.rows import LONGEST_DAY_MS, MISSING, Interval, Ledger, by_time
from cluster.machine.stored.schedules.tables.event_index import EventIndex

# The other schedules divide DEFAULT_TOTAL intervals equally, within these bounds for each.
DEFAULT_TOTAL, DEFAULT_MIN, DEFAULT_MAX = 200_000, 2, 100
SUPERSEDED_MAX = 10  # ids of earlier runs per interval
INPUT_RUNS_MAX = 31  # ids of upstream runs per input
ENCODED_BYTES = 90  # of an interval in a snapshot
SAME_DATE_MS = 3 * LONGEST_DAY_MS  # Times with one date are closer than this, in any two zones.


class Ledgers:
    """The table of ledgers, by schedule id. A schedule gets its row when it first needs one."""

    section = "schedule_ledgers"
    record = list[Ledger]

    def __init__(self) -> None:
        self.by_id: dict[str, Ledger] = {}
        self.usage = TenantUsage()
        # By upstream schedule and its user: the earliest start and the latest end of an input,
        # relative to the nominal time of its user. It only narrows a search, so it never shrinks.
        self._reach: dict[str, dict[str, tuple[int, int]]] = {}
        self.awaiting = EventIndex()  # of unmet waits
        self.sending = EventIndex()

    def __len__(self) -> int:
        return len(self.by_id)

    def put(self, ledger: Ledger) -> None:
        self.by_id[ledger.schedule_id] = ledger
        self.usage.add(prefix_owner(ledger.schedule_id), ledger.counted)
        for each in (*ledger.unsettled, *ledger.intervals):
            if each.extra is not None:
                self.index_inputs(ledger, each)
        self.awaiting.reset(ledger.schedule_id, ledger.awaited_events())
        self.sending.reset(ledger.schedule_id, ledger.sent_events())
        for use in ledger.uses:
            self._reach.setdefault(use.schedule_id, {}).setdefault(ledger.schedule_id, (0, 0))

    def drop(self, schedule_id: str) -> None:
        if (ledger := self.by_id.pop(schedule_id, None)) is not None:
            self.usage.add(prefix_owner(schedule_id), -ledger.counted)
            self.awaiting.reset(schedule_id)
            self.sending.reset(schedule_id)
            for upstream_id in [key for key, users in self._reach.items() if schedule_id in users]:
                del self._reach[upstream_id][schedule_id]
                if not self._reach[upstream_id]:
                    del self._reach[upstream_id]

    def index_inputs(self, ledger: Ledger, interval: Interval) -> None:
        """Let `possible_users` find this interval. Call this after its inputs have grown."""
        for each in interval.facts.dependencies:
            users = self._reach.setdefault(each.schedule_id, {})
            start, end = each.from_ms - interval.nominal_ms, each.until_ms - interval.nominal_ms
            earliest, latest = users.get(ledger.schedule_id, (start, end))
            users[ledger.schedule_id] = min(earliest, start), max(latest, end)

    def has_users(self, schedule_id: str) -> bool:
        return schedule_id in self._reach

    def readers(self, schedule_id: str) -> list[Ledger]:
        """Return the ledgers that may have used this schedule."""
        return [self.by_id[user_id] for user_id in sorted(self._reach.get(schedule_id, ()))]

    def possible_users(self, schedule_id: str, used: Interval) -> Iterator[tuple[Ledger, Interval]]:
        """Yield the intervals of all schedules that may have this interval among their inputs."""
        for user_id, (earliest, latest) in sorted(self._reach.get(schedule_id, {}).items()):
            ledger = self.by_id[user_id]
            recent = ledger.between(used.begin_ms - latest, used.nominal_ms - earliest)
            for each in (*ledger.unsettled, *recent):
                yield ledger, each

    def depends_on_past(self, schedule_id: str) -> bool:
        return schedule_id in self.by_id and self.by_id[schedule_id].depends_on_past

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.by_id], lambda rows: chunks_by_weight(rows.values(), _bytes))

    def records(self) -> Iterator[object]:
        return iter(self.records_in_parts())

    def load(self, record: list[Ledger]) -> None:
        texts: dict[str, str] = {}  # A decoder makes a new string for each interval.
        for ledger in record:
            for each in ledger.intervals:
                each.timezone = texts.setdefault(each.timezone, each.timezone)
                each.kind = texts.setdefault(each.kind, each.kind)
            self.put(ledger)

    def set_back(self, shift: ClockCorrection) -> None:
        """Remove the intervals that have not ended yet. Their runs saw no complete data, so they
        stay only as unplanned runs."""
        for ledger in self.by_id.values():
            for each in (*ledger.settled, *ledger.unsettled, *ledger.intervals, *ledger.unplanned):
                each.started_ms = shift.correct_past(each.started_ms)
                each.ended_ms = shift.correct_past(each.ended_ms)
                if each.extra is not None:
                    each.note(
                        succeeded_ms=shift.correct_past(each.extra.succeeded_ms),
                        reopened_ms=shift.correct_past(each.extra.reopened_ms),
                    )
            at = ledger.position(shift.to_ms + 1)
            early = [each for each in ledger.intervals[at:] if each.run_id]
            del ledger.intervals[at:]
            ledger.unplanned = tuple(sorted((*ledger.unplanned, *early), key=by_time))
            ledger.unsettled = tuple(e for e in ledger.unsettled if e.nominal_ms <= shift.to_ms)
            ledger.settled = tuple(
                each.part(0, shift.to_ms) for each in ledger.settled if each.begin_ms < shift.to_ms
            )
            ledger.fresh_ms = shift.correct_past(ledger.fresh_ms)
            ledger.forgotten_ms = min(ledger.forgotten_ms, shift.to_ms)
            ledger.success_ms = min(ledger.success_ms, shift.to_ms)
            if ledger.last_failure is not None and ledger.last_failure.nominal_ms > shift.to_ms:
                ledger.failures, ledger.last_failure = 0, None

    def check(self) -> None:
        for ledger in self.by_id.values():
            name, times = f"ledger {ledger.schedule_id}", [*map(by_time, ledger.intervals)]
            assert times == sorted({*times}), f"{name}: unordered intervals"
            assert len(times) <= (ledger.keep or DEFAULT_MAX), f"{name}: too many intervals"
            for each in ledger.intervals:
                assert (each.state == MISSING) == (not each.run_id), f"{name}: wrong state"
            for one, other in pairwise(sorted((*ledger.settled, *ledger.unsettled), key=by_time)):
                assert one.nominal_ms <= other.begin_ms, f"{name}: trimmed intervals overlap"
        total = sum(ledger.counted for ledger in self.by_id.values())
        assert total == self.usage.total, "wrong count of intervals"


def ledger_size(ledger: Ledger) -> int:
    return len(ledger.intervals) + len(ledger.unplanned)


def _bytes(ledgers: Sequence[Ledger]) -> int:
    return ENCODED_BYTES * sum(
        ledger_size(each) + len(each.unsettled) + len(each.settled) + len(each.uses)
        for each in ledgers
    )
