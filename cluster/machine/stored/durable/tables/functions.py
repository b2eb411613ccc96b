"""The table of durable functions, and the table of past events that they may still wait for.

A function receives each event of a name once and in order, from the creation of its job on. This
includes events that arrived before the function began to wait, so several events are kept per
name.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import ColdBytes, WarmRows
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_18
from cluster.machine.base.snapshot_record_splitting import (
    RECORD_BYTES_TARGET,
    DictRecords,
    ValueRecords,
    chunks_by_weight,
    single_record,
)
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.stored.durable.rows import (
    LARGE_VALUE_BYTES,
    ROW_BYTES,
    SELF_SAVED_KINDS,
    SLEPT,
    Function,
    Record,
    Wait,
)
from cluster.machine.stored.durable.tables.declarations import Declarations
from cluster.machine.stored.durable.tables.failed_steps import FailedSteps
from cluster.machine.stored.durable.tables.questions import Questions
from cluster.machine.stored.durable.tables.wait_index import UNINDEXED_WAITS_MAX, WaitIndex, WaitKey
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.locks.tables.lock_holders import LockHolders

# Below feature level 12, BYTES_MAX limits all records. From then on it limits the part that is in
# the memory of every node, and large values, which are on disk, have a limit of their own.
BYTES_MAX = 1 << 30
LARGE_BYTES_MAX = 64 << 30
# A tenant may use this multiple of the space that is still free. A single tenant can thus fill four
# fifths, and later tenants always find some room.
FREE_SPACE_FACTOR = 4
PAST_EVENT_PREFIX = "p:"  # marks past events among the expiry timer keys
EVENTS_PER_NAME_MAX = 1_000  # events kept per name
EVENT_BYTES_MAX = 64 << 20  # all kept events together


def tenant_of(job: Job) -> str:
    """Return the tenant whose storage share the records of this job use."""
    return prefix_owner(job.spec_row.spec.queue)


class Functions:
    section = "functions"
    record = list[Function]

    def __init__(self) -> None:
        self.by_job: dict[int, Function] = {}
        # The ids of waiting jobs, by event name. A single job, the usual case, is stored as a plain
        # int, because a dict would take more memory than the rest of the function.
        self._waiting: dict[str, int | dict[int, None]] = {}
        self._wait_indexes: dict[int, WaitIndex] = {}  # by job, for functions with many waits
        self.size_bytes = 0
        self.bytes_by_tenant = Counter[str]()  # by tenant
        self.large_usage = TenantUsage()  # the part of those bytes that is in large values
        self.warm = WarmRows()  # shared with `Tables`
        self._tenants: dict[str, str] = {}  # interned tenant names
        self.questions = Questions()  # shared with `Tables`; a question ends with its wait
        self.declarations = Declarations()  # shared with `Tables`
        self.failed_steps = FailedSteps()  # shared with `Tables`
        self.lock_holders = LockHolders()  # shared with `Tables`

    def __len__(self) -> int:
        return len(self.by_job)

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.by_job], self._records_of)

    def _records_of(self, rows: dict[int, Function]) -> Iterator[list[Function]]:
        """A snapshot record is read and written in memory. So a large function is written without
        its journal, which follows in further rows with the same job id."""
        for chunk in chunks_by_weight(rows.values(), _weight):
            if _weight(chunk) <= RECORD_BYTES_TARGET:
                yield chunk
                continue
            (row,) = chunk
            yield [replace(row, records=())]
            for part in chunks_by_weight(row.records, _weight):
                yield [Function(row.job_id, tuple(part))]

    def records(self) -> Iterator[list[Function]]:
        return chunks_by_weight(self.by_job.values(), _weight)

    def load(self, record: list[Function]) -> None:
        for row in record:
            if (first := self.by_job.get(row.job_id)) is not None:
                self._add_large(first, _large_bytes(row.records), len(first.records))
                first.records += row.records
                continue
            row.tenant = self._tenants.setdefault(row.tenant, row.tenant)
            self.by_job[row.job_id] = row
            self._count(row, row.size)
            self._add_large(row, _large_bytes(row.records))
            for wait in row.waits:
                self._index(row, wait)

    def find(self, job_id: int) -> Function | None:
        return self.by_job.get(job_id)

    def new(self, job: Job) -> Function:
        """Return an empty row. It enters the table with its first move."""
        tenant = tenant_of(job)
        return Function(job.id, tenant=self._tenants.setdefault(tenant, tenant))

    def _count(self, row: Function, size: int) -> None:
        self.size_bytes += size
        tenant_bytes = self.bytes_by_tenant[row.tenant] = self.bytes_by_tenant[row.tenant] + size
        if not tenant_bytes:
            del self.bytes_by_tenant[row.tenant]

    def _grow(self, row: Function, size: int) -> None:
        row.size += size
        self._count(row, size)

    def _add_large(self, row: Function, size: int, record_index: int = 0) -> None:
        if size:
            self.large_usage.add(row.tenant, size)
            self.warm.functions.setdefault(row.job_id, record_index)

    def _remove_large(self, row: Function) -> None:
        if self.large_usage.total and (size := _large_bytes(row.records)):
            self.large_usage.add(row.tenant, -size)
            self.warm.functions.pop(row.job_id, None)

    def has_room(self, row: Function, size: int, level: int) -> bool:
        """Return whether the row may grow by this size at this feature level."""
        total = self.size_bytes + size
        if BYTES_MAX >= 2 * total <= LARGE_BYTES_MAX:
            return True  # Every share fits while half of the room is free.
        tenant_bytes = self.bytes_by_tenant[row.tenant] + size
        if level < LEVEL_12 or not self.large_usage.total:
            return _fits(row, tenant_bytes, total, BYTES_MAX)
        tenant_large, large = self.large_usage.by_owner.get(row.tenant, 0), self.large_usage.total
        return _fits(row, tenant_bytes - tenant_large, total - large, BYTES_MAX) and _fits(
            row, tenant_large + size, large + size, LARGE_BYTES_MAX
        )

    def was_advanced_by(self, job_id: int, attempt: int) -> bool:
        """Return whether this attempt has made any move."""
        row = self.by_job.get(job_id)
        return row is not None and row.attempt == attempt

    def may_ignore_cancellation(self, row: Function, attempt: int) -> bool:
        """Return whether this attempt has not promised to act on a cancellation record. That is
        the case on the workers of earlier releases."""
        return not (self.declarations.is_declared(row.job_id, attempt) or row.has_clean_up())

    def waiting_for(self, event: str) -> list[Function]:
        """Return the functions that wait for an event, ordered by job id for determinism."""
        jobs = self._waiting.get(event, {})
        return [self.by_job[i] for i in (sorted(jobs) if isinstance(jobs, dict) else (jobs,))]

    def add(self, row: Function, record: Record, size: int = 0) -> None:
        """Append a record. Pass `size` if the record's size is already known."""
        self.by_job[row.job_id] = row
        row.records += (record,)
        size = size or record.size
        row.size += size  # This is `_grow` for a positive size, without its two calls.
        self.size_bytes += size
        self.bytes_by_tenant[row.tenant] += size
        if (length := len(record.value)) >= LARGE_VALUE_BYTES:
            self._add_large(row, length, len(row.records) - 1)

    def put_records(self, row: Function, records: tuple[Record, ...]) -> None:
        """Replace all records of a function."""
        size = sum([each.size for each in records]) - sum([each.size for each in row.records])
        self._remove_large(row)
        row.records = records
        self._grow(row, size)
        self._add_large(row, _large_bytes(records))

    def open(self, row: Function, wait: Wait) -> None:
        self.by_job[row.job_id] = row
        index = self._wait_index(row)
        row.waits += (wait,)
        if index is not None:
            index.add(wait)
            index.waits = row.waits
        self._grow(row, wait.size)
        self._index(row, wait)

    def _wait_index(self, row: Function) -> WaitIndex | None:
        if len(row.waits) <= UNINDEXED_WAITS_MAX:
            return None
        index = self._wait_indexes.get(row.job_id)
        if index is None or index.waits is not row.waits:
            index = self._wait_indexes[row.job_id] = WaitIndex(row.waits)
        return index

    def _candidates(self, row: Function, key: WaitKey) -> Iterable[Wait]:
        """Return open waits in their order, among which are all that have this key."""
        index = self._wait_index(row)
        return row.waits if index is None else index.find(key)

    def wait(self, row: Function, number: int) -> Wait | None:
        waits = self._candidates(row, ("number", number))
        return next((wait for wait in waits if wait.number == number), None)

    def waits_for_job(self, row: Function, job_id: int) -> list[Wait]:
        waits = self._candidates(row, ("awaited_job", job_id))
        return [wait for wait in waits if wait.awaited_job == job_id]

    def waits_for_event(self, row: Function, name: str) -> Iterator[Wait]:
        """Yield the waits for an event. Close none of them during the iteration."""
        return (wait for wait in self._candidates(row, ("events", name)) if name in wait.events)

    def _index(self, row: Function, wait: Wait) -> None:
        for event in wait.events:
            jobs = self._waiting.setdefault(event, row.job_id)
            if isinstance(jobs, dict):
                jobs[row.job_id] = None
            elif jobs != row.job_id:
                self._waiting[event] = {jobs: None, row.job_id: None}

    def close(self, row: Function, wait: Wait) -> None:
        if (index := self._wait_index(row)) is None:
            row.waits = tuple([each for each in row.waits if each is not wait])
        elif (position := index.remove(wait)) is not None:
            row.waits = index.waits = row.waits[:position] + row.waits[position + 1 :]
            if len(row.waits) <= UNINDEXED_WAITS_MAX:
                del self._wait_indexes[row.job_id]
        self._release(row, wait)
        self._unindex(
            row, {name for name in wait.events if not any(self.waits_for_event(row, name))}
        )

    def _release(self, row: Function, wait: Wait) -> None:
        self._grow(row, -wait.size)
        if wait.question:
            self.questions.end(wait.question)

    def _unindex(self, row: Function, events: set[str]) -> None:
        for event in events:
            jobs = self._waiting[event]
            if isinstance(jobs, dict):
                del jobs[row.job_id]
            if not isinstance(jobs, dict) or not jobs:
                del self._waiting[event]

    def close_all(self, job_id: int) -> None:
        """Close all waits of a job. Its next attempt opens them again."""
        row = self.by_job.get(job_id)
        if self._wait_indexes:
            self._wait_indexes.pop(job_id, None)
        if row is None or not (waits := row.waits):
            return
        row.waits = ()
        for wait in waits:
            self._release(row, wait)
        self._unindex(row, {name for wait in waits for name in wait.events})

    def drop(self, job_id: int) -> Function | None:
        """Remove a finished job's row and return it, with its waits closed."""
        self.close_all(job_id)
        self.declarations.drop(job_id)
        if job_id in self.failed_steps.by_job:
            del self.failed_steps.by_job[job_id]
        if job_id in self.lock_holders.by_job:
            self.lock_holders.drop(job_id)
        row = self.by_job.pop(job_id, None)
        if row is not None:
            self._count(row, -row.size)
            self._remove_large(row)
            if row.repair is not None and row.repair.cancelled_by:
                self._update_half_done(row.repair.cancelled_by, row)
        return row

    def _update_half_done(self, caller_id: int, child: Function) -> None:
        """Tell a caller what the clean-up of its cancelled call has left."""
        caller = self.by_job.get(caller_id)
        if caller is None or caller.repair is None:
            return
        if not child.may_have_effects():
            caller.forget_half_done(lambda wait: wait.awaited_job == child.job_id)
        elif child.has_used_key():
            calls = tuple(
                replace(each, has_used_key=True) if each.wait.awaited_job == child.job_id else each
                for each in caller.repair.half_done
            )
            caller.note_repair(half_done=calls)

    def is_woken(self, job_id: int, since_ms: int) -> bool:
        """Return whether something outside this function has ended one of its waits since
        `since_ms`."""
        row = self.find(job_id)
        for record in reversed(row.records if row is not None else ()):
            if record.at_ms < since_ms:
                return False
            if record.kind not in SELF_SAVED_KINDS:
                return True
        return False

    def is_suspended(self, job_id: int, attempt: int) -> bool:
        """Return whether this attempt has suspended and freed its worker."""
        row = self.by_job.get(job_id)
        return row is not None and row.away == attempt > 0

    def is_resuming(self, job_id: int, attempt: int, level: int) -> bool:
        """Return whether the next attempt continues a function, which rate limits do not count."""
        row = self.by_job.get(job_id)
        if row is None:
            return False
        return row.away == attempt > 0 or (level >= LEVEL_18 and row.only_cleans_up())

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.by_job.values():
            row.left_ms = shift.correct_past(row.left_ms)
            self.put_records(row, tuple(_set_back(each, shift) for each in row.records))
            row.waits = tuple(
                replace(
                    each,
                    due_ms=shift.correct_due(each.due_ms, each.opened_ms),
                    opened_ms=shift.correct_past(each.opened_ms),
                )
                for each in row.waits
            )

    def check(self) -> None:
        assert self.declarations.by_job.keys() <= self.by_job.keys(), "a declaration was left over"
        assert self.failed_steps.by_job.keys() <= self.by_job.keys(), "a failed step was left over"
        sizes = Counter[str]()
        for row in self.by_job.values():
            size = sum([each.size for each in row.records]) + sum([each.size for each in row.waits])
            assert row.size == size, f"function {row.job_id} has a wrong size"
            sizes[row.tenant] += row.size
        assert sizes == self.bytes_by_tenant, "the step bytes per tenant are wrong"
        assert sizes.total() == self.size_bytes, "the total of step bytes is wrong"
        large = TenantUsage()
        for row in self.by_job.values():
            large.add(row.tenant, _large_bytes(row.records))
        assert large.by_owner == self.large_usage.by_owner, "the bytes of large values are wrong"
        waiting: dict[str, dict[int, None]] = {}
        for job_id, row in self.by_job.items():
            assert row.job_id == job_id, f"function {job_id} is stored under a wrong id"
            for event in (event for wait in row.waits for event in wait.events):
                waiting.setdefault(event, {})[job_id] = None
        indexed = {
            event: jobs if isinstance(jobs, dict) else {jobs: None}
            for event, jobs in self._waiting.items()
        }
        assert waiting == indexed, "the index of waiting functions is wrong"
        question_ids = [wait.question for row in self.by_job.values() for wait in row.waits]
        assert {*filter(None, question_ids)} == {*self.questions.open}, (
            "open questions and waits differ"
        )


def _fits(row: Function, tenant_bytes: int, total: int, limit: int) -> bool:
    """Return whether the usage is within the tenant's share. The last eighth of the limit is
    reserved for functions that already have records, because they free space when they finish."""
    return tenant_bytes <= FREE_SPACE_FACTOR * ((limit if row.records else limit // 8 * 7) - total)


def _large_bytes(records: Sequence[Record]) -> int:
    return sum([size for each in records if (size := len(each.value)) >= LARGE_VALUE_BYTES])


def _set_back(record: Record, shift: ClockCorrection) -> Record:
    at_ms = shift.correct_past(record.at_ms)
    if record.kind == SLEPT:  # The sleep may not have ended yet.
        at_ms = shift.correct_due(record.at_ms, record.at_ms - record.took_ms)
    return replace(record, at_ms=at_ms)


def _weight(rows: Sequence[Function | Record]) -> int:
    return sum([row.size for row in rows])


class PastEvent(Struct, array_like=True, frozen=True, gc=False):
    """An event that is kept for functions that wait for it later.

    `number` is a sequence number across all event names. Jobs with ids from `before_job` on were
    created after the event. Timestamps cannot decide that order, because much happens in one
    millisecond and time may be set back.
    """

    name: str
    number: int
    payload: ColdBytes
    before_job: int
    expires_ms: int
    sent_by: str = ""
    types: str = ""

    @property
    def size(self) -> int:
        return len(self.name) + len(self.payload) + len(self.types) + ROW_BYTES


class EventColumns(Struct, array_like=True, gc=False):
    """A snapshot record with some past events and the last sequence number that was issued."""

    last: int
    events: list[PastEvent]


class PastEvents:
    """The table that issues the sequence numbers of all published events. Below feature level 12 it
    also keeps the events for later waits; from that level on, `Backlogs` keeps them."""

    section = "past_events"
    record = EventColumns

    def __init__(self) -> None:
        self.by_name: dict[str, deque[PastEvent]] = {}
        self.last_number = 0
        self._by_number = OrderedDict[int, PastEvent]()  # by number, the oldest first
        self._bytes = 0

    def __len__(self) -> int:
        return self.last_number  # The last sequence number must always be stored.

    def records_in_parts(self) -> ValueRecords:
        if not self._by_number:
            return single_record(EventColumns(self.last_number, []))
        return ValueRecords([self._by_number], self._records_of)

    def records(self) -> Iterator[object]:
        return iter(self.records_in_parts())

    def _records_of(self, events: list[PastEvent]) -> Iterator[EventColumns]:
        for chunk in chunks_by_weight(events, lambda part: sum([e.size for e in part])):
            yield EventColumns(self.last_number, chunk)

    def load(self, columns: EventColumns) -> None:
        self.last_number = columns.last
        for event in columns.events:
            self._add(event)

    def expiries(self) -> Iterator[tuple[str, int]]:
        return (
            (PAST_EVENT_PREFIX + event.name, event.expires_ms) for event in self._by_number.values()
        )

    def next_number(self) -> int:
        self.last_number += 1
        return self.last_number

    def put(self, event: PastEvent) -> None:
        """Store an event. At a limit, evict the oldest events: first of its name, then of all."""
        self._add(event)
        if len(self.by_name[event.name]) > EVENTS_PER_NAME_MAX:
            self._drop_first(event.name)
        while self._bytes > EVENT_BYTES_MAX:
            self._drop_first(next(iter(self._by_number.values())).name)

    def _add(self, event: PastEvent) -> None:
        self.by_name.setdefault(event.name, deque()).append(event)
        self._by_number[event.number] = event
        self._bytes += event.size

    def _drop_first(self, name: str) -> None:
        events = self.by_name[name]
        event = events.popleft()
        del self._by_number[event.number]
        self._bytes -= event.size
        if not events:
            del self.by_name[name]

    def expire(self, name: str, by_ms: int) -> None:
        """Drop the last expired event of this name and all before it. Their ttls may differ."""
        events = self.by_name.get(name, ())
        expired = max((n for n, e in enumerate(events, 1) if e.expires_ms <= by_ms), default=0)
        for _ in range(expired):
            self._drop_first(name)

    def after(self, name: str, number: int, job_id: int) -> PastEvent | None:
        """Return the first event of this name after `number` and after the job's creation."""
        return next(
            (e for e in self.by_name.get(name, ()) if e.number > number and e.before_job > job_id),
            None,
        )

    def take_all(self) -> list[PastEvent]:
        """Remove all events and return them, the oldest first."""
        events, self._bytes = [*self._by_number.values()], 0
        self.by_name.clear()
        self._by_number.clear()
        return events

    def drop(self, name: str) -> None:
        while name in self.by_name:
            self._drop_first(name)

    def set_back(self, shift: ClockCorrection) -> None:
        for event in self.take_all():
            expires_ms = shift.correct_due(event.expires_ms, shift.from_ms)
            self._add(replace(event, expires_ms=expires_ms))

    def check(self) -> None:
        events = [event for events in self.by_name.values() for event in events]
        assert sum([event.size for event in events]) == self._bytes, "the event bytes are wrong"
        assert {event.number: event for event in events} == {**self._by_number}, (
            "the event indexes differ"
        )
        assert all(self.by_name.values()), "a name without events is kept"
