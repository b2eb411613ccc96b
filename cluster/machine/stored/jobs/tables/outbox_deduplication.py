"""Deduplicates the batches that outbox relays submit from users' databases
(`quorate/contrib/outbox`).

A relay numbers its batches, and sends the next only after settling the previous one in its
database. Storing each relay's last number is therefore enough, and no idempotency key has to
expire.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.command_results import Rejected, Submitted
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.base.snapshot_record_splitting import DictRows

NUMBERED_PREFIX = "\x1e"  # the prefix of numbered request keys, which no other key has
RELAYS_MAX = 10_000  # per tenant; the least recently active relay is evicted


class Relay(Struct, array_like=True, frozen=True, gc=False):
    """A relay's last batch and its result: `count` ids from `first` on, or `ids`. If there are
    none, the batch was refused and its jobs were sent in another batch."""

    name: Annotated[str, Meta(min_length=1, max_length=250)]
    number: Count
    first: int = 0
    count: Count = 0
    ids: list[int] | None = None


def numbered_key(name: str, number: int) -> str:
    return f"{NUMBERED_PREFIX}{name}.{number}"


class Relays:
    """The table of relays, grouped by tenant, with the most recently active last."""

    section = "relays"
    row = Relay

    def __init__(self) -> None:
        self._rows: dict[str, dict[str, Relay]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._rows.values()))

    def rows(self) -> Iterator[Relay]:
        return chain.from_iterable(rows.values() for rows in self._rows.values())

    def records_in_parts(self) -> DictRows:
        return DictRows([*self._rows.values()], lambda _, row: row)

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.put(row)

    def put(self, row: Relay) -> None:
        rows = self._rows.setdefault(_tenant_of(row.name), {})
        rows.pop(row.name, None)
        rows[row.name] = row
        if len(rows) > RELAYS_MAX:
            del rows[next(iter(rows))]

    def drop_tenant(self, tenant: str) -> None:
        self._rows.pop(tenant, None)

    def stored_result(self, key: str) -> Submitted | Rejected | None:
        """Return the stored result for a repeated batch, None for a new one, or KEY_MISMATCH for an
        older one."""
        name, _, number = key.removeprefix(NUMBERED_PREFIX).rpartition(".")
        row = self._rows.get(_tenant_of(name), {}).get(name)
        if row is None or row.number < int(number):
            return None
        if row.number > int(number):
            return Rejected.KEY_MISMATCH
        return Submitted(row.first, row.count, row.ids, replayed=True)

    def remember(self, key: str, result: Submitted) -> None:
        name, _, number = key.removeprefix(NUMBERED_PREFIX).rpartition(".")
        self.put(Relay(name, int(number), result.first, result.count, result.ids))

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because relays have no timestamps."""

    def check(self) -> None:
        for tenant, rows in self._rows.items():
            assert 0 < len(rows) <= RELAYS_MAX, "too many relays, or none"
            assert all(_tenant_of(name) == tenant for name in rows), "a relay of another tenant"


def _tenant_of(name: str) -> str:
    return name.rpartition(".")[0]
