"""The table of durable functions, and that of the events that they may still ask for.

A function gets each event of a name once and in order, from the creation of its job on, also those
that came before it began to wait. So a name keeps its events for a while, not only its last one.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.levels import ISOLATION
from cluster.machine.base.records import lists_by_weight
from cluster.machine.base.shares import Usage, prefix_owner
from cluster.machine.durable.questions import Questions
from cluster.machine.durable.records import (
    LARGE_VALUE_BYTES,
    OWN,
    ROW_BYTES,
    SLEPT,
    Function,
    Record,
    Wait,
)

if TYPE_CHECKING:
    from cluster.machine.jobs.storage.rows import Job
    from cluster.machine.time.shift import Shift

# Below feature level 12, BYTES_MAX limits all records. From then on it limits the part that is in
# the memory of every node, and large values, which are on disk, have a limit of their own.
BYTES_MAX = 1 << 30
LARGE_BYTES_MAX = 64 << 30
# A tenant may have so many times what is still free: four fifths while it is alone, and those who
# come later always find something.
SHARE = 4
PREFIX = "p:"  # of past events among the keys that expire
OF_NAME_MAX = 1_000  # events of one name that are kept
EVENT_BYTES_MAX = 64 << 20  # of all events that are kept


def tenant_of(job: Job) -> str:
    """Whose share of the room the records of this job take."""
    return prefix_owner(job.kind.spec.queue)


class Functions:
    section = "functions"
    record = list[Function]

    def __init__(self) -> None:
        self.by_job: dict[int, Function] = {}
        # Who waits for an event, by its name. Mostly it is one: a dict of its own would take more
        # than all else that is kept of it.
        self._waiting: dict[str, int | dict[int, None]] = {}
        self.size_bytes = 0
        self.bytes_of = Counter[str]()  # by tenant
        self.large = Usage()  # the part of those bytes that is in large values
        # Hints for the node's step store, which resets them. They are not replicated state: the
        # jobs that have got large values, each with the place of its first such record; the bytes
        # of these values; and the bytes of those that are gone.
        self.fresh: dict[int, int] = {}
        self.fresh_bytes = self.freed_bytes = 0
        self._tenants: dict[str, str] = {}  # their names, which rows share
        self.questions = Questions()  # as `Tables` has them: each ends with its wait

    def __len__(self) -> int:
        return len(self.by_job)

    def records(self) -> Iterator[list[Function]]:
        return lists_by_weight(self.by_job.values(), _weight)

    def load(self, record: list[Function]) -> None:
        for row in record:
            row.tenant = self._tenants.setdefault(row.tenant, row.tenant)
            self.by_job[row.job_id] = row
            self._count(row, row.size)
            self._add_large(row, _large_bytes(row.records))
            for wait in row.waits:
                self._index(row, wait)

    def find(self, job_id: int) -> Function | None:
        return self.by_job.get(job_id)

    def new(self, job: Job) -> Function:
        """It is in the table as soon as it has anything."""
        tenant = tenant_of(job)
        return Function(job.id, tenant=self._tenants.setdefault(tenant, tenant))

    def _count(self, row: Function, size: int) -> None:
        self.size_bytes += size
        left = self.bytes_of[row.tenant] = self.bytes_of[row.tenant] + size
        if not left:
            del self.bytes_of[row.tenant]

    def _grow(self, row: Function, size: int) -> None:
        row.size += size
        self._count(row, size)

    def _add_large(self, row: Function, size: int, place: int = 0) -> None:
        if size:
            self.large.add(row.tenant, size)
            self.fresh.setdefault(row.job_id, place)
            self.fresh_bytes += size

    def _remove_large(self, row: Function) -> None:
        if self.large.total and (size := _large_bytes(row.records)):
            self.large.add(row.tenant, -size)
            self.fresh.pop(row.job_id, None)
            self.freed_bytes += size

    def has_room(self, row: Function, size: int, level: int) -> bool:
        """Whether the row may grow by this size at this feature level."""
        total = self.size_bytes + size
        if BYTES_MAX >= 2 * total <= LARGE_BYTES_MAX:
            return True  # Every share fits while half of the room is free.
        own = self.bytes_of[row.tenant] + size
        if level < ISOLATION or not self.large.total:
            return _fits(row, own, total, BYTES_MAX)
        own_large, large = self.large.by_owner.get(row.tenant, 0), self.large.total
        return _fits(row, own - own_large, total - large, BYTES_MAX) and _fits(
            row, own_large + size, large + size, LARGE_BYTES_MAX
        )

    def was_moved_by(self, job_id: int, attempt: int) -> bool:
        """Whether this attempt has saved anything."""
        row = self.by_job.get(job_id)
        return row is not None and row.attempt == attempt

    def waiting_for(self, event: str) -> list[Function]:
        """In the order of their jobs, which is the same everywhere."""
        jobs = self._waiting.get(event, {})
        return [self.by_job[i] for i in (sorted(jobs) if isinstance(jobs, dict) else (jobs,))]

    def add(self, row: Function, record: Record, size: int = 0) -> None:
        """`size` is that of the record, for who has asked for it."""
        self.by_job[row.job_id] = row
        row.records += (record,)
        size = size or record.size
        row.size += size  # This is `_grow` for a positive size, without its two calls.
        self.size_bytes += size
        self.bytes_of[row.tenant] += size
        if (length := len(record.value)) >= LARGE_VALUE_BYTES:
            self._add_large(row, length, len(row.records) - 1)

    def put_records(self, row: Function, records: tuple[Record, ...]) -> None:
        """In place of those that it has."""
        size = sum([each.size for each in records]) - sum([each.size for each in row.records])
        self._remove_large(row)
        row.records = records
        self._grow(row, size)
        self._add_large(row, _large_bytes(records))

    def open(self, row: Function, wait: Wait) -> None:
        self.by_job[row.job_id] = row
        row.waits += (wait,)
        self._grow(row, wait.size)
        self._index(row, wait)

    def _index(self, row: Function, wait: Wait) -> None:
        for event in wait.events:
            jobs = self._waiting.setdefault(event, row.job_id)
            if isinstance(jobs, dict):
                jobs[row.job_id] = None
            elif jobs != row.job_id:
                self._waiting[event] = {jobs: None, row.job_id: None}

    def close(self, row: Function, wait: Wait) -> None:
        row.waits = tuple(each for each in row.waits if each is not wait)
        self._grow(row, -wait.size)
        if wait.question:
            self.questions.end(wait.question)
        others = {event for each in row.waits for event in each.events}
        for event in {*wait.events} - others:
            jobs = self._waiting[event]
            if isinstance(jobs, dict):
                del jobs[row.job_id]
            if not isinstance(jobs, dict) or not jobs:
                del self._waiting[event]

    def close_all(self, job_id: int) -> None:
        """The attempt that comes next opens its waits anew."""
        row = self.by_job.get(job_id)
        for wait in row.waits if row is not None else ():
            self.close(self.by_job[job_id], wait)

    def drop(self, job_id: int) -> Function | None:
        """The job is over: what it had, without waits."""
        self.close_all(job_id)
        row = self.by_job.pop(job_id, None)
        if row is not None:
            self._count(row, -row.size)
            self._remove_large(row)
        return row

    def is_woken(self, job_id: int, since_ms: int) -> bool:
        """Whether others have ended a wait of this function since then."""
        row = self.find(job_id)
        for record in reversed(row.records if row is not None else ()):
            if record.at_ms < since_ms:
                return False
            if record.kind not in OWN:
                return True
        return False

    def is_away(self, job_id: int, attempt: int) -> bool:
        """Whether this attempt has left its worker, as nothing but waits was to be done."""
        row = self.by_job.get(job_id)
        return row is not None and row.away == attempt > 0

    def set_back(self, shift: Shift) -> None:
        for row in self.by_job.values():
            row.left_ms = shift.past(row.left_ms)
            self.put_records(row, tuple(_set_back(each, shift) for each in row.records))
            row.waits = tuple(
                replace(
                    each, due_ms=shift.due(each.due_ms, each.opened_ms),
                    opened_ms=shift.past(each.opened_ms),
                )
                for each in row.waits
            )  # fmt: skip

    def check(self) -> None:
        sizes = Counter[str]()
        for row in self.by_job.values():
            size = sum([each.size for each in row.records]) + sum([each.size for each in row.waits])
            assert row.size == size, f"function {row.job_id} has another size"
            sizes[row.tenant] += row.size
        assert sizes == self.bytes_of, "bytes of steps"
        assert sizes.total() == self.size_bytes, "bytes of all steps"
        large = Usage()
        for row in self.by_job.values():
            large.add(row.tenant, _large_bytes(row.records))
        assert large.by_owner == self.large.by_owner, "bytes of large values"
        waiting: dict[str, dict[int, None]] = {}
        for job_id, row in self.by_job.items():
            assert row.job_id == job_id, f"function {job_id} has another id"
            for event in (event for wait in row.waits for event in wait.events):
                waiting.setdefault(event, {})[job_id] = None
        known = {
            event: jobs if isinstance(jobs, dict) else {jobs: None}
            for event, jobs in self._waiting.items()
        }
        assert waiting == known, "other functions wait for events than is known"
        asked = [wait.question for row in self.by_job.values() for wait in row.waits]
        assert {*filter(None, asked)} == {*self.questions.open}, "others are asked than waited for"


def _fits(row: Function, own: int, total: int, limit: int) -> bool:
    """The last eighth is for those that have begun: they give room back when they end."""
    return own <= SHARE * ((limit if row.records else limit // 8 * 7) - total)


def _large_bytes(records: Sequence[Record]) -> int:
    return sum([size for each in records if (size := len(each.value)) >= LARGE_VALUE_BYTES])


def _set_back(record: Record, shift: Shift) -> Record:
    at_ms = shift.past(record.at_ms)
    if record.kind == SLEPT:  # it may last
        at_ms = shift.due(record.at_ms, record.at_ms - record.took_ms)
    return replace(record, at_ms=at_ms)


def _weight(rows: Sequence[Function]) -> int:
    return sum([row.size for row in rows])


class PastEvent(Struct, array_like=True, frozen=True, gc=False):
    """`number` grows with each event, whatever its name. Jobs from `before_job` on were created
    after it: times do not tell, as much happens in a millisecond, and time may be set back."""

    name: str
    number: int
    payload: bytes
    before_job: int
    expires_ms: int

    @property
    def size(self) -> int:
        return len(self.name) + len(self.payload) + ROW_BYTES


class EventColumns(Struct, array_like=True, gc=False):
    """Some of them in a snapshot, and the number of the last event ever."""

    last: int
    events: list[PastEvent]


class PastEvents:
    """Numbers all events. Below feature level 12 it also keeps them; later `Backlogs` does."""

    section = "past_events"
    record = EventColumns

    def __init__(self) -> None:
        self.by_name: dict[str, deque[PastEvent]] = {}
        self.last = 0
        self._all = OrderedDict[int, PastEvent]()  # by number, the oldest first
        self._bytes = 0

    def __len__(self) -> int:
        return self.last  # the number of the last one is kept for ever

    def records(self) -> Iterator[EventColumns]:
        if not self._all:
            yield EventColumns(self.last, [])
        for some in lists_by_weight(self._all.values(), lambda part: sum([e.size for e in part])):
            yield EventColumns(self.last, some)

    def load(self, columns: EventColumns) -> None:
        self.last = columns.last
        for event in columns.events:
            self._add(event)

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((PREFIX + event.name, event.expires_ms) for event in self._all.values())

    def next_number(self) -> int:
        self.last += 1
        return self.last

    def put(self, event: PastEvent) -> None:
        """The oldest give way, those of its name first."""
        self._add(event)
        if len(self.by_name[event.name]) > OF_NAME_MAX:
            self._drop_first(event.name)
        while self._bytes > EVENT_BYTES_MAX:
            self._drop_first(next(iter(self._all.values())).name)

    def _add(self, event: PastEvent) -> None:
        self.by_name.setdefault(event.name, deque()).append(event)
        self._all[event.number] = event
        self._bytes += event.size

    def _drop_first(self, name: str) -> None:
        events = self.by_name[name]
        event = events.popleft()
        del self._all[event.number]
        self._bytes -= event.size
        if not events:
            del self.by_name[name]

    def expire(self, name: str, by_ms: int) -> None:
        """Events of one name may be kept for different times: each goes with those before it."""
        events = self.by_name.get(name, ())
        gone = max((n for n, e in enumerate(events, 1) if e.expires_ms <= by_ms), default=0)
        for _ in range(gone):
            self._drop_first(name)

    def after(self, name: str, number: int, job_id: int) -> PastEvent | None:
        """The first one that came later, and after this job."""
        return next(
            (e for e in self.by_name.get(name, ()) if e.number > number and e.before_job > job_id),
            None,
        )

    def take_all(self) -> list[PastEvent]:
        """Remove all events and return them, the oldest first."""
        events, self._bytes = [*self._all.values()], 0
        self.by_name.clear()
        self._all.clear()
        return events

    def drop(self, name: str) -> None:
        while name in self.by_name:
            self._drop_first(name)

    def set_back(self, shift: Shift) -> None:
        for event in self.take_all():
            expires_ms = shift.due(event.expires_ms, shift.from_ms)
            self._add(replace(event, expires_ms=expires_ms))

    def check(self) -> None:
        events = [event for events in self.by_name.values() for event in events]
        assert sum([event.size for event in events]) == self._bytes, "bytes of past events"
        assert {event.number: event for event in events} == {**self._all}, "other past events"
        assert all(self.by_name.values()), "a name without events is kept"
