"""The tables of the audit trail, and of the copies of deleted or replaced definitions.

The state machine writes the trail, because only there do all nodes see the same before and after.
The trail is written while access control is on. Each entry's digest covers the previous one, so
removing or changing an entry is detectable. Workers' job traffic and rejected commands are not
recorded.

The copies are stored outside the audit trail. Not every reader of the trail may see payloads, and
the trail's digests cover every byte of an entry.
"""

import hashlib
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_dict, rows_of_sequence
from cluster.machine.stored.audit.commands import NoteAct
from cluster.machine.stored.audit.rows import Definition, Entry

ENTRIES_MAX = 10_000  # Older entries are evicted. Export the trail to keep more.

_encode = msgspec.json.Encoder().encode

# Keeps older audit entries per tenant, so that a busy tenant cannot displace the others' entries.
#
# The audit trail holds only the newest entries of the whole cluster. An entry that leaves the trail
# moves here. When this table is full, the tenant with the most entries loses its oldest one.

SHARES_MAX = 10_000  # entries of all tenants together

BYTES_MAX = 16 << 20  # all definitions together; the oldest are evicted


def failover_notes(failovers: Iterable[tuple[str, str]]) -> list[NoteAct]:
    """Return the commands that record failovers, given the operator and a description of each."""
    return [NoteAct(operator, "fail over", description) for operator, description in failovers]


def digest_of(entry: Entry, previous_digest: bytes) -> bytes:
    """Return an entry's digest, given the previous digest. Anyone who has the entries can compute
    it, as `quorate audit verify` does."""
    head = _encode([entry.number, entry.at_ms, entry.by, entry.action, entry.target])
    return hashlib.sha256(b"\n".join((previous_digest, head, entry.before, entry.after))).digest()


class Audit:
    """The table of audit entries, oldest first."""

    section = "audit"
    row = Entry

    def __init__(self) -> None:
        self._entries: deque[Entry] = deque(maxlen=ENTRIES_MAX)

    def __len__(self) -> int:
        return len(self._entries)

    def rows(self) -> Iterator[Entry]:
        return iter(self._entries)

    def records_in_parts(self) -> DictRows:
        return rows_of_sequence(self._entries)

    def load(self, rows: Iterable[Any]) -> None:
        self._entries.extend(rows)

    def add(
        self, at_ms: int, by: str, action: str, target: str, before: bytes, after: bytes
    ) -> Entry | None:
        """Append an entry. Return the entry that was evicted to make room, if any."""
        last = self._entries[-1] if self._entries else None
        number = last.number + 1 if last is not None else 1
        entry = Entry(
            number=number,
            at_ms=at_ms,
            by=by,
            action=action,
            target=target,
            before=before,
            after=after,
        )
        digest = digest_of(entry, last.digest if last is not None else b"")
        evicted = self._entries[0] if len(self._entries) == self._entries.maxlen else None
        self._entries.append(replace(entry, digest=digest))
        return evicted

    @property
    def last_number(self) -> int:
        return self._entries[-1].number if self._entries else 0

    def after(self, number: int) -> Iterator[Entry]:
        """Iterate over the entries after this number, newest first."""
        return takewhile(lambda entry: entry.number > number, reversed(self._entries))

    def newest(self, before: int, limit: int) -> list[Entry]:
        """Return up to `limit` entries, newest first, with numbers below `before` (0: any)."""
        found: list[Entry] = []
        for entry in reversed(self._entries):
            if len(found) >= limit:
                break
            if not before or entry.number < before:
                found.append(entry)
        return found

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: entries keep their original timestamps."""

    def check(self) -> None:
        last: Entry | None = None
        for entry in self._entries:
            if last is not None:
                assert entry.number == last.number + 1, "an entry of the audit trail is missing"
                assert entry.digest == digest_of(entry, last.digest), "an entry was changed"
            last = entry


def signature_tenant(signature: str) -> str:
    """Return the tenant in a signature `name (tenant.key)`, or "" for a cluster-wide key."""
    return signature.rpartition(" (")[2].rpartition(".")[0]


class AuditShares:
    """The table of older audit entries that the trail has evicted, by tenant. When this table is
    full, the tenant with the most entries loses its oldest, so a busy tenant cannot displace
    others."""

    section = "audit_shares"
    row = Entry

    def __init__(self) -> None:
        self._by_tenant: dict[str, deque[Entry]] = {}  # by tenant, newest last
        self._by_number: dict[int, Entry] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._by_number)

    def rows(self) -> Iterator[Entry]:
        """Iterate over the entries of all tenants, oldest first."""
        return iter(self._by_number.values())

    def records_in_parts(self) -> DictRows:
        return rows_of_dict(self._by_number)

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self._by_tenant.setdefault(signature_tenant(row.by), deque()).append(row)
            self._by_number[row.number] = row

    def keep(self, entry: Entry) -> None:
        """Store an entry that has left the trail, and evict another if the table is full."""
        self.load((entry,))
        if len(self) > SHARES_MAX:
            largest_tenant = max(
                self._by_tenant, key=lambda tenant: (len(self._by_tenant[tenant]), tenant)
            )
            del self._by_number[self._by_tenant[largest_tenant].popleft().number]
            if not self._by_tenant[largest_tenant]:
                del self._by_tenant[largest_tenant]

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: as in the trail, entries keep their original timestamps."""

    def check(self) -> None:
        assert len(self) == sum(map(len, self._by_tenant.values())), "the entry count is wrong"
        assert all(self._by_tenant.values()), "a tenant without entries is kept"
        for tenant, entries in self._by_tenant.items():
            numbers = [entry.number for entry in entries]
            assert numbers == sorted(set(numbers)), f"entries of {tenant!r} are out of order"
            assert {signature_tenant(entry.by) for entry in entries} == {tenant}, (
                "an entry is misfiled"
            )


class AuditDefinitions:
    """The table of deleted and replaced definitions."""

    section = "audit_definitions"
    row = Definition

    def __init__(self) -> None:
        self._rows: deque[Definition] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._rows)

    def rows(self) -> Iterator[Definition]:
        """Iterate over the definitions, oldest first."""
        return iter(self._rows)

    def records_in_parts(self) -> DictRows:
        return rows_of_sequence(self._rows)

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.keep(row)

    def keep(self, row: Definition) -> None:
        self._rows.append(row)
        self._bytes += len(row.text)
        while self._bytes > BYTES_MAX:
            self._bytes -= len(self._rows.popleft().text)

    def drop_all(self, numbers: set[int]) -> None:
        self._rows = deque(row for row in self._rows if row.number not in numbers)
        self._bytes = sum(len(row.text) for row in self._rows)

    def find(self, number: int) -> bytes | None:
        return next((row.text for row in reversed(self._rows) if row.number == number), None)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: the rows have no timestamps."""

    def check(self) -> None:
        assert self._bytes == sum(len(row.text) for row in self._rows), "the byte count is wrong"
