"""Keeps older audit entries per tenant, so that a busy tenant cannot displace the others' entries.

The audit trail holds only the newest entries of the whole cluster. An entry that leaves the trail
moves here. When this table is full, the tenant with the most entries loses its oldest one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from cluster.machine.audit.trail import Entry

if TYPE_CHECKING:
    from cluster.machine.time.correct_one_timestamp import Shift

SHARES_MAX = 10_000  # entries of all tenants together


def tenant_in(signature: str) -> str:
    """Return the tenant in a signature `name (tenant.key)`, or "" for a cluster-wide key."""
    return signature.rpartition(" (")[2].rpartition(".")[0]


class AuditShares:
    """The table of entries that have left the audit trail, by tenant."""

    section = "audit_shares"
    row = Entry

    def __init__(self) -> None:
        self._of: dict[str, deque[Entry]] = {}  # by tenant, newest last
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def rows(self) -> Iterator[Entry]:
        """Iterate over the entries of all tenants, oldest first."""
        return iter(sorted((e for own in self._of.values() for e in own), key=lambda e: e.number))

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self._of.setdefault(tenant_in(row.by), deque()).append(row)
            self._count += 1

    def keep(self, entry: Entry) -> None:
        """Store an entry that has left the trail, and evict another if the table is full."""
        self.load((entry,))
        if self._count > SHARES_MAX:
            most = max(self._of, key=lambda tenant: (len(self._of[tenant]), tenant))
            self._of[most].popleft()
            self._count -= 1
            if not self._of[most]:
                del self._of[most]

    def set_back(self, shift: Shift) -> None:
        """Do nothing: as in the trail, entries keep their original timestamps."""

    def check(self) -> None:
        assert self._count == sum(map(len, self._of.values())), "the entry count is wrong"
        assert all(self._of.values()), "a tenant without entries is kept"
        for tenant, own in self._of.items():
            numbers = [entry.number for entry in own]
            assert numbers == sorted(set(numbers)), f"entries of {tenant!r} are out of order"
            assert {tenant_in(entry.by) for entry in own} == {tenant}, "an entry is misfiled"
