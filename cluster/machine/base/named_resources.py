"""Support for simple named resources: a table of immutable rows with a put and a delete command.

docs/understand/contribute.md has a complete example.
`reducers.put_and_delete` applies the commands.
"""

from itertools import islice, takewhile
from typing import Annotated, Any, ClassVar

from msgspec import Meta, Struct
from msgspec.structs import replace
from sortedcontainers import SortedDict

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import (
    Tenancy,
    TenantUsage,
    prefix_owner,
    table_full_message,
)

# Longer than the API allows, because the stored name starts with the tenant's name.
ResourceName = Annotated[str, Meta(min_length=1, max_length=250)]


class NamedTable[Row: Struct](KeyedTable[str, Row]):
    """A table sorted by name. It holds `rows_max` rows, and beyond that limit each tenant still has
    room for `rows_share` rows of its own: see `tenant_row_quotas`."""

    rows_max: ClassVar[int]
    rows_share: ClassVar[int] = 500
    timestamp_fields: ClassVar[tuple[str, ...]] = ("changed_ms",)

    def __init__(self) -> None:
        super().__init__()
        self._rows = self.by_name = SortedDict()
        self.usage = TenantUsage()

    def find(self, name: str) -> Row | None:
        return self._rows.get(name)

    def has_room(self, tenancy: Tenancy, name: str) -> bool:
        return name in self._rows or self.usage.has_room(
            tenancy, prefix_owner(name), 1, limit=self.rows_max, share=self.rows_share
        )

    def put(self, row: Any) -> None:
        if row.name not in self._rows:
            self.usage.add(prefix_owner(row.name))
        self._rows[row.name] = row

    def drop(self, name: str) -> None:
        del self._rows[name]
        self.usage.add(prefix_owner(name), -1)

    def skip_versions(self, count: int) -> None:
        """Advance all versions after a restore, because clients of the old cluster may hold the
        next ones."""
        rows: list[Any] = [*self.rows()] if "version" in self.row.__struct_fields__ else []
        for row in rows:
            self.put(replace(row, version=row.version + count))

    def page(self, prefix: str, after: str, limit: int) -> list[Row]:
        """Return up to `limit` rows whose names start with `prefix` and sort after `after`."""
        names = self.by_name.irange(max(prefix, after), inclusive=(after < prefix, True))
        found = islice(takewhile(lambda name: name.startswith(prefix), names), limit)
        return [self._rows[name] for name in found]


class Put[Row: Struct](Struct, array_like=True, frozen=True, gc=False):
    """Create or replace a row. A nonzero `expected_version` must equal the current version. The
    state machine sets the new row's `version` and `changed_ms`."""

    row: Row
    expected_version: Count = 0

    @property
    def name(self) -> str:
        row: Any = self.row
        return str(row.name)


class Delete(Struct, array_like=True, frozen=True, gc=False):
    name: ResourceName
    expected_version: Count = 0


def named_resource_type(
    name: str,
    level: int,
    table: type[NamedTable[Any]],
    put: type[Put[Any]],
    delete: type[Delete],
    **more: Any,
) -> ResourceType:
    """Declare a resource type that only a put and a delete command change. Its rows need `name`,
    `version` and `changed_ms`. `more` is passed on to `ResourceType`."""
    more.setdefault("counts_as", "definitions")
    return ResourceType(
        name=name,
        level=level,
        tables=(table,),
        audited={put: "store", delete: "delete"},
        of_tenants=(name,),
        put_and_delete=(put, delete),
        tenant_prefixed=table,
        refusals=named_table_errors(name, f"unknown_{name}", table),
        **more,
    )


def named_table_errors(
    name: str, unknown_code: str, table: type[NamedTable[Any]]
) -> dict[Rejected, tuple[str, str]]:
    return {
        Rejected.UNKNOWN: (unknown_code, f"no {name} has this name"),
        Rejected.FULL: (
            "conflict",
            table_full_message(f"{name}s", table.rows_max, table.rows_share),
        ),
    }
