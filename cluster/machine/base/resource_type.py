"""Defines `ResourceType`, the declaration of a replicated resource type such as jobs, locks or
calendars.

The declaration lists the type's tables and commands with their feature levels, its audit entries
and its error messages. The parts that need the `State` register with `reducers.registry`.
"""

from collections.abc import Callable, Mapping
from typing import Any, Literal, TypeAlias

from msgspec import Struct

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.table_protocols import AnyTable

# The lines of a node's account of memory and disk.
StorageKind: TypeAlias = Literal[
    "jobs", "dead_letters", "keys", "events", "workflows", "steps", "mailboxes", "undo",
    "schedules", "timers", "workers", "locks", "audit", "definitions", "celery_results",
]  # fmt: skip

# A sealed text is at most this many times as long as the limit of its plain text. JSON takes up to
# six bytes for a character, base64 adds a third, and the envelope has a header.
SEALED_GROWTH = 9


def all_but_name(row: Any) -> dict[str, Any]:
    return {field: getattr(row, field) for field in row.__struct_fields__[1:]}


class ResourceType(Struct, frozen=True, kw_only=True):
    """The declaration of one replicated resource type.

    Attributes:
        level: The feature level from which its commands may be proposed and its tables are part
            of the digest.
        later: Tables, commands, fields (as `Struct.field`) and literal values (as
            `Struct.field=value`) that were added at later levels.
        counts_as: The kind under which the account of memory and disk lists its tables.
        counted_apart: The tables that are of another kind.
        commands: The commands that are not audited.
        audited: The commands that users issue, each with its verb in the audit trail.
        shown: Describes the target of an audited command, which is the row of the first table with
            the command's `name`. A function with the decorator `audit_view` replaces this default.
        put_and_delete: The only two commands of a simple type. They need no reducers of their own.
        of_tenants: The words that precede a tenant-prefixed name in the audit trail.
        tenants: The words that precede the name of a tenant itself.
        tenant_prefixed: The table whose rows are deleted with the tenant that prefixes their name.
            Any other data of a tenant needs a function with the decorator `tenant_deletion`.
        sealed: The fields that are encrypted with the tenant's key before they enter the log:
            JSON as bytes, text, conditions, or tuples of these. If the command carries a row,
            they are fields of that row. For jobs see
            `cluster/actors/payloads/command_encryption.py`.
        refusals: The API's error code and message for refusals that are specific to this type.
    """

    name: str
    level: int
    later: Mapping[int, tuple[type[Any] | str, ...]] = {}
    tables: tuple[type[AnyTable], ...] = ()
    counts_as: StorageKind | None = None
    counted_apart: Mapping[type[AnyTable], StorageKind] = {}
    commands: tuple[type[Struct], ...] = ()
    audited: Mapping[type[Struct], str] = {}
    shown: Callable[[Any], Any] = all_but_name
    put_and_delete: tuple[type[Any], type[Any]] | None = None
    of_tenants: tuple[str, ...] = ()
    tenants: tuple[str, ...] = ()
    tenant_prefixed: type[Any] | None = None
    sealed: Mapping[type[Struct], tuple[str, ...]] = {}
    refusals: Mapping[Rejected, tuple[str, str]] = {}

    def kind_of(self, table: type[AnyTable]) -> StorageKind:
        if (kind := self.counted_apart.get(table, self.counts_as)) is None:
            raise KeyError(f"the resource type {self.name!r} has tables, so it needs `counts_as`")
        return kind

    def level_of(self, kind: type[Any]) -> int:
        """Return the feature level that introduced this table or command."""
        return next((level for level, names in self.later.items() if kind in names), self.level)
