"""The run index: the latest run of each occurrence, as feature level 12 records it.

From level 13 on, the records move to the schedule's ledger, and a row only holds `keep_runs`.
"""

from bisect import bisect_left
from operator import attrgetter

from msgspec import Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner

# When the cluster has RECORDS_MAX records, a schedule with more than an equal share stops growing,
# unless its tenant has at most RECORDS_SHARE records.
RECORDS_MAX = 1_000_000
RECORDS_SHARE = 20_000
SHARE_MIN = 20

_nominal_ms = attrgetter("nominal_ms")


class RunRecord(Struct, array_like=True, gc=False):
    """The latest run of an occurrence. `state` is a job state, and `kind` the kind of its launch.
    `count` is the number of runs that the occurrence has had. `timezone` is the zone in which the
    run got its date."""

    nominal_ms: int
    start_ms: int
    run_id: int
    state: int
    kind: str
    started_ms: int
    ended_ms: int = 0
    backfill_id: int = 0
    count: int = 1
    is_workflow: bool = False
    timezone: str = ""


class ScheduleRuns(Struct, array_like=True, gc=False):
    """The records of one schedule, ordered by nominal time. There are at most `keep`."""

    schedule_id: str
    keep: int
    records: list[RunRecord]


class RunIndex(KeyedTable[str, ScheduleRuns]):
    """The table of run records, by schedule id."""

    section = "schedule_runs"
    row = ScheduleRuns

    def __init__(self) -> None:
        super().__init__()
        self.by_id = self._rows
        self._usage = TenantUsage()

    def put(self, row: ScheduleRuns) -> None:
        self.drop(row.schedule_id)
        self._rows[row.schedule_id] = row
        self._usage.add(prefix_owner(row.schedule_id), len(row.records))

    def drop(self, schedule_id: str) -> None:
        row = self._rows.pop(schedule_id, None)
        if row is not None:
            self._usage.add(prefix_owner(schedule_id), -len(row.records))

    def keep_of(self, schedule_id: str) -> int:
        row = self._rows.get(schedule_id)
        return 0 if row is None else row.keep

    def resize(self, schedule_id: str, keep: int) -> None:
        """Set how many records a schedule keeps. The oldest occurrences are forgotten first."""
        row = self._rows.get(schedule_id)
        if not keep:
            self.drop(schedule_id)
        elif row is None or row.keep != keep:
            self.put(ScheduleRuns(schedule_id, keep, row.records[-keep:] if row else []))

    def clear(self, schedule_id: str) -> None:
        if keep := self.keep_of(schedule_id):
            self.put(ScheduleRuns(schedule_id, keep, []))

    def find(self, schedule_id: str, nominal_ms: int) -> RunRecord | None:
        records = self._rows[schedule_id].records if schedule_id in self._rows else []
        at = bisect_left(records, nominal_ms, key=_nominal_ms)
        return records[at] if at < len(records) and records[at].nominal_ms == nominal_ms else None

    def add(self, tenancy: Tenancy, schedule_id: str, record: RunRecord) -> None:
        """Record a new run, in place of an earlier run of the same occurrence."""
        row = self._rows[schedule_id]
        records = row.records
        index = bisect_left(records, record.nominal_ms, key=_nominal_ms)
        if index < len(records) and records[index].nominal_ms == record.nominal_ms:
            record.count += records[index].count
            records[index] = record
            return
        records.insert(index, record)
        keep, owner = row.keep, prefix_owner(schedule_id)
        if not self._usage.has_room(tenancy, owner, 1, limit=RECORDS_MAX, share=RECORDS_SHARE):
            keep = min(keep, max(RECORDS_MAX // len(self._rows), SHARE_MIN))
        # Removing two records at a time returns a schedule to its share gradually.
        excess = min(max(len(records) - keep, 0), 2)
        del records[:excess]
        self._usage.add(owner, 1 - excess)

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self._rows.values():
            for record in row.records:
                record.started_ms = shift.correct_past(record.started_ms)
                record.ended_ms = shift.correct_past(record.ended_ms)

    def check(self) -> None:
        total = 0
        for row in self._rows.values():
            times = [record.nominal_ms for record in row.records]
            assert times == sorted({*times}), f"schedule {row.schedule_id}: unordered run index"
            assert len(times) <= row.keep, f"schedule {row.schedule_id}: too many run records"
            total += len(times)
        assert total == self._usage.total, "wrong count of run records"
