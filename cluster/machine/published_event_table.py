"""Named events that clients publish and that workflow steps wait for.

Waiting steps are notified in the event's own log entry. The last event of each name is kept until
it expires, for steps that start waiting later. The reducers are in `workflows/event_delivery.py`.
"""

from collections import OrderedDict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes, WarmRows
from cluster.machine.base.feature_levels import (
    LEVEL_6,
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_16,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.reducer_registry import KeyedTable
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner
from cluster.machine.command_results import Rejected
from cluster.machine.durable.unconsumed_event_backlogs import DroppedTopics, WorkflowTopics

if TYPE_CHECKING:
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

EVENTS_MAX = 100_000
BYTES_MAX = 64 << 20  # total size of the kept payloads
EVENTS_SHARE, BYTES_SHARE = 1_000, 1 << 20  # guaranteed to each tenant
NAME_CHARACTERS_MAX = 200
PREFIX = "e:"  # prefix of this table's expiry timers

Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]


class EventOrigin(Struct, array_like=True, frozen=True, gc=False):
    """The date of a schedule whose run has sent an event, and the sending step if it is known.
    If a triggered run has overwritten no date, `is_partial` is set and `nominal_ms` is its own."""

    schedule_id: str
    nominal_ms: Ms
    step: str = ""
    is_partial: bool = False


class Event(Struct, array_like=True, frozen=True, gc=False):
    name: Name
    payload: ColdBytes
    sent_ms: Ms
    expires_ms: Ms
    origin: EventOrigin | None = None
    sent_by: str = ""
    before_job: int = 0  # from level 18 on: the next id of a job or workflow when it was sent
    # From level 18 on: see `workflows/expected_events.py`.
    outlasts_ttl: bool = False
    is_overdue: bool = False  # Its ttl has passed, and `expires_ms` is the time of the next check.
    types: str = ""  # See `quorate.wire.parsing.value_types`.

    @property
    def size(self) -> int:
        return len(self.payload) + len(self.types)


class SendEvent(Struct, array_like=True, frozen=True, gc=False, tag=84):
    """Deliver an event to its waiters, and keep it for `ttl_ms` for those that start waiting
    later."""

    name: Name
    payload: bytes
    ttl_ms: Ms


class PublishEvent(SendEvent, array_like=True, frozen=True, gc=False, tag=210):
    """An event that takes effect once for its `request_key`, if it has one.

    `job_ids` are the jobs that rules have started for it. An event that has started jobs is never
    refused for lack of room: the sender has checked the room before, and cannot take the jobs back.
    """

    request_key: str = ""
    fingerprint: Id = 0
    request_ttl_ms: Ms = 0
    job_ids: list[Id] = []
    origin: EventOrigin | None = None
    sent_by: str = ""
    outlasts_ttl: bool = False  # from level 18 on: the sender has not chosen the ttl
    types: str = ""


class MakeRoomForEvent(Struct, array_like=True, frozen=True, gc=False, tag=211):
    """Free space for an event before its rules start their jobs. If the event would be refused,
    this command is refused in the same way."""

    name: Name
    payload_bytes: Count


class HandledEvent(Struct, array_like=True, frozen=True, gc=False):
    name: Name
    tenant: str
    payload_bytes: Count


class HandledEvents(KeyedTable[str, HandledEvent]):
    """Marks the kept events that may make room for new ones: see `workflows/handled_events.py`."""

    section = "handled_events"
    row = HandledEvent

    def __init__(self) -> None:
        super().__init__()
        self.by_name = self._rows
        self._by_tenant: dict[str, OrderedDict[str, None]] = {}  # the oldest first
        self._bytes = TenantUsage()
        self._beyond_share: set[str] = set()  # tenants

    def put(self, row: HandledEvent) -> None:
        self.drop(row.name)
        self.by_name[row.name] = row
        self._by_tenant.setdefault(row.tenant, OrderedDict())[row.name] = None
        self._count(row.tenant, row.payload_bytes)

    def drop(self, name: str) -> None:
        if (row := self.by_name.pop(name, None)) is not None:
            del self._by_tenant[row.tenant][name]
            self._count(row.tenant, -row.payload_bytes)
            if not self._by_tenant[row.tenant]:
                del self._by_tenant[row.tenant]

    def _count(self, tenant: str, size: int) -> None:
        self._bytes.add(tenant, size)
        if self._shares_used(tenant) > EVENTS_SHARE * BYTES_SHARE:
            self._beyond_share.add(tenant)
        else:
            self._beyond_share.discard(tenant)

    def _shares_used(self, tenant: str) -> int:
        """Return the tenant's use of its shares. A whole share is EVENTS_SHARE * BYTES_SHARE."""
        size = self._bytes.by_owner.get(tenant, 0)
        return max(len(self._by_tenant[tenant]) * BYTES_SHARE, size * EVENTS_SHARE)

    @property
    def total_bytes(self) -> int:
        return self._bytes.total

    def next_to_evict(self, sender: str) -> str | None:
        """Return the oldest name of the tenant that is furthest beyond its guaranteed share, or
        else of the sending tenant."""
        tenant = max(sorted(self._beyond_share), key=self._shares_used, default=sender)
        return next(iter(self._by_tenant.get(tenant, ())), None)


class Events(KeyedTable[str, Event]):
    """The last event of each name, until it expires."""

    section = "events"
    row = Event

    def __init__(self) -> None:
        super().__init__()
        self.by_name = self._rows
        self._names, self._bytes = TenantUsage(), TenantUsage()
        self._by_date: dict[tuple[str, int], set[str]] = {}  # names, by the date of their origin
        self.handled = HandledEvents()  # shared with `Tables`; a mark ends with its event
        self.warm = WarmRows()  # shared with `Tables`

    def has_room(self, tenancy: Tenancy, name: str, size: int) -> bool:
        if not self.has_room_for_name(tenancy, name):
            return False
        old = self.by_name.get(name)
        growth = size - (old.size if old is not None else 0)
        return growth <= 0 or self._bytes.has_room(
            tenancy, prefix_owner(name), growth, limit=BYTES_MAX, share=BYTES_SHARE
        )

    def usage_per_mille(self) -> int:
        """Return the share of the limits that is used by events that will not make room."""
        names, size = len(self) - len(self.handled), self._bytes.total - self.handled.total_bytes
        return max(1000 * names // EVENTS_MAX, 1000 * size // BYTES_MAX)

    def has_room_for_name(self, tenancy: Tenancy, name: str) -> bool:
        return name in self.by_name or self._names.has_room(
            tenancy, prefix_owner(name), 1, limit=EVENTS_MAX, share=EVENTS_SHARE
        )

    def put(self, row: Event) -> None:
        self.drop(row.name)
        self.by_name[row.name] = row
        self._count(row, +1)
        self.warm.events.add(row.name)
        if row.origin is not None:
            date = row.origin.schedule_id, row.origin.nominal_ms
            self._by_date.setdefault(date, set()).add(row.name)

    def drop(self, name: str) -> None:
        old = self.by_name.pop(name, None)
        if old is not None:
            self._count(old, -1)
            self.handled.drop(name)
            if old.origin is not None:
                date = old.origin.schedule_id, old.origin.nominal_ms
                self._by_date[date].remove(name)
                if not self._by_date[date]:
                    del self._by_date[date]

    def is_within_ttl(self, name: str) -> bool:
        """Return whether an event of this name is kept for new runs, too."""
        return name in self.by_name and not self.by_name[name].is_overdue

    def sent_by(self, schedule_id: str, nominal_ms: int) -> list[Event]:
        """Return the kept events that the runs of this date have sent."""
        names = self._by_date.get((schedule_id, nominal_ms), ())
        return [self.by_name[name] for name in sorted(names)]

    def _count(self, row: Event, sign: int) -> None:
        owner = prefix_owner(row.name)
        self._names.add(owner, sign)
        self._bytes.add(owner, sign * row.size)

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((PREFIX + row.name, row.expires_ms) for row in self.by_name.values())

    def set_back(self, shift: ClockCorrection) -> None:
        for row in list(self.by_name.values()):
            expires_ms = shift.correct_due(row.expires_ms, shift.from_ms)
            self.by_name[row.name] = replace(
                row, sent_ms=shift.correct_past(row.sent_ms), expires_ms=expires_ms
            )

    def check(self) -> None:
        payload_bytes = sum(row.size for row in self.by_name.values())
        assert payload_bytes == self._bytes.total, "the size of kept events is wrong"
        assert len(self.by_name) == self._names.total, "the count of kept events is wrong"
        assert self.handled.by_name.keys() <= self.by_name.keys(), "a dropped event has a mark"


EVENT_TYPE = ResourceType(
    name="event",
    level=LEVEL_6,
    counts_as="events",
    tables=(Events, HandledEvents, WorkflowTopics, DroppedTopics),
    later={
        LEVEL_12: (PublishEvent, MakeRoomForEvent),
        LEVEL_13: (HandledEvents, WorkflowTopics, DroppedTopics),
        LEVEL_14: ("Event.origin", "PublishEvent.origin"),
        LEVEL_16: ("Event.sent_by", "PublishEvent.sent_by"),
        LEVEL_18: (
            "Event.before_job",
            "Event.outlasts_ttl",
            "Event.is_overdue",
            "PublishEvent.outlasts_ttl",
        ),
        LEVEL_19: ("Event.types", "PublishEvent.types"),
    },
    commands=(SendEvent, PublishEvent, MakeRoomForEvent),
    sealed={SendEvent: ("payload",), PublishEvent: ("payload",)},
    tenant_prefixed=Events,
    refusals={
        Rejected.FULL: (
            "conflict",
            "The cluster has no room to keep more events for later steps. Send the event "
            "with a shorter ttl, or with ttl 0 if no later step needs it.",
        ),
        Rejected.BACKLOG_FULL: (
            "conflict",
            "Too many events of this name have not yet been received by the durable functions "
            "that wait for them.",
        ),
        Rejected.BACKLOGS_FULL: (
            "conflict",
            "Too many events have not yet been received by the durable functions that wait for "
            "them.",
        ),
    },
)
