"""The tables of events, event rules and incoming webhooks."""

from collections import OrderedDict
from collections.abc import Iterator

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import WarmRows
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner
from cluster.machine.stored.hooks.rows import Event, HandledEvent, Hook, Rule

EVENTS_MAX = 100_000
BYTES_MAX = 64 << 20  # total size of the kept payloads
EVENTS_SHARE, BYTES_SHARE = 1_000, 1 << 20  # guaranteed to each tenant
PREFIX = "e:"  # prefix of this table's expiry timers


class HandledEvents(KeyedTable[str, HandledEvent]):
    """Marks the kept events that may make room for new ones: see
    `reducers.workflows.handled_events`."""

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


class Rules(NamedTable[Rule]):
    section, row, rows_max = "rules", Rule, 1_000
    timestamp_fields = ("changed_ms", "since_ms")


class Hooks(NamedTable[Hook]):
    section, row, rows_max = "hooks", Hook, 10_000
