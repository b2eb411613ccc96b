"""Stores published events until durable functions wait for them, from feature level 12 on.

A function gets each event of a name once and in order, from the creation of its job on. The cluster
cannot know which names a function will ask for later, so it keeps a backlog for every name. The
rules for keeping and dropping events are in `event_retention`; this module only stores and indexes
them.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedList

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import WarmRows
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import TenantUsage
from cluster.machine.stored.durable.tables.functions import PastEvent

BACKLOG_PREFIX = "b:"  # marks backlogs among the expiry timer keys
TOPICS_MAX = 500  # topics remembered per tenant
TOPIC_CHARACTERS_MAX = 60
READERS_PRUNED_FROM = 64
_TOPIC = re.compile(r"[^:0-9]*")


def topic_of(name: str, tenant: str) -> str:
    """Return the start of a name, up to its first colon or digit: `paid` for `paid:7` and
    `paid:8`."""
    local_name = name[len(tenant) + 1 :] if tenant else name
    found = _TOPIC.match(local_name, 0, TOPIC_CHARACTERS_MAX)
    assert found is not None  # The pattern also matches an empty string.
    return found[0]


class Backlog(Struct, array_like=True, gc=False):
    """The kept events of one name, the oldest first. Invariant: a stored backlog has events."""

    name: str
    tenant: str
    events: list[PastEvent]
    size: int = 0  # of the events, in bytes
    check_ms: int = 0  # when `event_retention.expire_events` next examines the backlog
    is_overdue: bool = False  # the ttl of the first event has passed
    is_held: bool = False  # the first event must stay; this is decided anew at `check_ms`
    readers: dict[int, None] | None = None  # the jobs that have received an event of this name
    prune_at: int = READERS_PRUNED_FROM  # with this many readers, the ended ones are removed
    read: int = 0  # the number of the newest event that a function has received
    lost: int = 0  # the number of the newest event that was dropped to make room
    lost_before_job: int = 0  # jobs with lower ids were entitled to that event

    @property
    def is_spare(self) -> bool:
        """Whether the first event may be evicted to make room. The last event of a name may be
        evicted only after its ttl."""
        return not self.is_held and (self.is_overdue or len(self.events) > 1)

    def after(self, number: int, job_id: int) -> PastEvent | None:
        """Return the first event that came after this event number and after the job's creation."""
        index = max(
            bisect_right(self.events, number, key=lambda event: event.number),
            bisect_right(self.events, job_id, key=lambda event: event.before_job),
        )
        return self.events[index] if index < len(self.events) else None


class Backlogs:
    """All backlogs. Take a backlog out of the indexes with `unindex` before changing its events or
    its flags, and call `index` afterwards."""

    section = "backlogs"
    record = list[Backlog]

    def __init__(self) -> None:
        self.by_name: dict[str, Backlog] = {}
        self.usage = TenantUsage()  # bytes, by tenant
        self.warm = WarmRows()  # shared with `Tables`
        self._evictable = SortedList()  # (tenant, topic, rank, name) of the spare backlogs
        self._topic_bytes: dict[tuple[str, str], int] = {}  # of the spare backlogs
        self._topics_by_size = SortedList()  # (tenant, -bytes, topic)
        # Valid only while one bucket of timers fires: see `event_retention.expire_events`.
        self.oldest_job: tuple[tuple[int, int], int] | None = None

    def __len__(self) -> int:
        return len(self.by_name)

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.by_name], self._records_of)

    def records(self) -> Iterator[list[Backlog]]:
        return self._records_of(self.by_name)

    @staticmethod
    def _records_of(by_name: dict[str, Backlog]) -> Iterator[list[Backlog]]:
        """Yield the snapshot records. A large backlog is split into several parts."""
        parts = (
            replace(row, events=events, size=_size(events), readers=None if index else row.readers)
            for row in by_name.values()
            for index, events in enumerate(chunks_by_weight(row.events, _size))
        )
        return chunks_by_weight(parts, lambda rows: sum([row.size for row in rows]))

    def load(self, record: list[Backlog]) -> None:
        for part in record:
            row = self.by_name.setdefault(part.name, part)
            if row is not part:
                self.unindex(row)
                row.events += part.events
                row.size += part.size
            self.index(row)

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((BACKLOG_PREFIX + row.name, row.check_ms) for row in self.by_name.values())

    def index(self, row: Backlog) -> None:
        self.usage.add(row.tenant, row.size)
        self.warm.events.add(row.name)
        if row.is_spare:
            entry = _eviction_key(row)
            self._evictable.add(entry)
            self._add_topic_bytes(row.tenant, entry[1], row.size)

    def unindex(self, row: Backlog) -> None:
        self.usage.add(row.tenant, -row.size)
        if row.is_spare:
            entry = _eviction_key(row)
            self._evictable.remove(entry)
            self._add_topic_bytes(row.tenant, entry[1], -row.size)

    def _add_topic_bytes(self, tenant: str, topic: str, delta: int) -> None:
        before = self._topic_bytes.pop((tenant, topic), 0)
        if before:
            self._topics_by_size.remove((tenant, -before, topic))
        if after := before + delta:
            self._topic_bytes[tenant, topic] = after
            self._topics_by_size.add((tenant, -after, topic))

    def next_evictable(self, tenant: str) -> Backlog | None:
        """Return the tenant's backlog from which to evict next. It belongs to the topic that uses
        the most bytes, so that a flood of one kind of event displaces only its own kind."""
        heaviest = next(self._topics_by_size.irange((tenant,)), None)
        if heaviest is None or heaviest[0] != tenant:
            return None
        return self.by_name[next(self._evictable.irange((tenant, heaviest[2])))[-1]]

    def drop(self, name: str) -> None:
        self.unindex(self.by_name.pop(name))

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.by_name.values():
            row.check_ms = shift.correct_due(row.check_ms, shift.from_ms)
            row.events = [
                replace(event, expires_ms=shift.correct_due(event.expires_ms, shift.from_ms))
                for event in row.events
            ]

    def check(self) -> None:
        rebuilt = Backlogs()
        for row in self.by_name.values():
            assert row.events, f"backlog {row.name} has no events"
            assert row.size == _size(row.events), f"backlog {row.name} has a wrong size"
            assert row.check_ms, f"backlog {row.name} is never checked"
            rebuilt.index(row)
        assert rebuilt.usage.by_owner == self.usage.by_owner, (
            "the byte counts of backlogs are wrong"
        )
        assert [*rebuilt._evictable] == [*self._evictable], (
            "the index of evictable backlogs is wrong"
        )
        assert [*rebuilt._topics_by_size] == [*self._topics_by_size], (
            "the byte counts of topics are wrong"
        )


def _size(events: Sequence[PastEvent]) -> int:
    return sum([event.size for event in events])


def _eviction_key(row: Backlog) -> tuple[str, str, int, str]:
    """Return the eviction sort key: within a topic, the oldest overdue event comes first, then the
    largest backlog."""
    rank = row.events[0].number if row.is_overdue else (1 << 62) - row.size
    return row.tenant, topic_of(row.name, row.tenant), rank, row.name


class Topics(Struct, array_like=True, frozen=True, gc=False):
    """The topics that functions of one tenant have waited for, the oldest first."""

    tenant: str
    topics: tuple[str, ...]


class AwaitedTopics(KeyedTable[str, Topics]):
    """The topics that functions have waited for. They distinguish events that functions need from
    events that only workflows and rules use."""

    section = "asked_topics"
    row = Topics

    def put(self, row: Topics) -> None:
        self._rows[row.tenant] = row

    def drop(self, tenant: str) -> None:
        self._rows.pop(tenant, None)

    def has(self, name: str, tenant: str) -> bool:
        row = self._rows.get(tenant)
        return row is not None and topic_of(name, tenant) in row.topics

    def add(self, name: str, tenant: str) -> None:
        if not self.has(name, tenant):
            topics = self._rows[tenant].topics if tenant in self._rows else ()
            self.put(Topics(tenant, (*topics, topic_of(name, tenant))[-TOPICS_MAX:]))


class WorkflowTopics(AwaitedTopics):
    """The topics that steps of workflows have waited for, or will."""

    section = "workflow_topics"


class TopicLosses(Struct, array_like=True, frozen=True, gc=False):
    """For each topic of a tenant, the id below which jobs were entitled to a dropped event."""

    tenant: str
    before_job: dict[str, int]


class DroppedTopics(KeyedTable[str, TopicLosses]):
    """Remembers by topic that whole backlogs were dropped, because their names are too many."""

    section = "dropped_topics"
    row = TopicLosses

    def put(self, row: TopicLosses) -> None:
        self._rows[row.tenant] = row

    def drop(self, tenant: str) -> None:
        self._rows.pop(tenant, None)

    def add(self, name: str, tenant: str, before_job: int) -> None:
        losses = self._rows.setdefault(tenant, TopicLosses(tenant, {})).before_job
        topic = topic_of(name, tenant)
        losses[topic] = max(losses.pop(topic, 0), before_job)
        if len(losses) > TOPICS_MAX:
            del losses[next(iter(losses))]

    def before_job(self, name: str, tenant: str) -> int:
        row = self._rows.get(tenant)
        return 0 if row is None else row.before_job.get(topic_of(name, tenant), 0)
