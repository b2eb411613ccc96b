"""The reducers of the simple resource types that `named_resource_type` declares."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.named_resources import Delete, Put
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.state import State


def _add_reducers(table: type[Any], put: type[Put[Any]], delete: type[Delete]) -> None:
    @reduces(put)
    def put_row(state: State, command: Put[Any], effects: Effects) -> Result:
        rows, new = state.tables[table], command.row
        old: Any = rows.find(new.name)
        if command.expected_version not in (0, old.version if old is not None else -1):
            return Rejected.STALE_VERSION
        if not rows.has_room(state, new.name):
            return Rejected.FULL
        version = old.version + 1 if old is not None else state.first_version
        rows.put(replace(new, version=version, changed_ms=state.now_ms))
        return DONE

    @reduces(delete)
    def delete_row(state: State, command: Delete, effects: Effects) -> Result:
        rows = state.tables[table]
        old: Any = rows.find(command.name)
        if old is None:
            return Rejected.UNKNOWN
        if command.expected_version not in (0, old.version):
            return Rejected.STALE_VERSION
        rows.drop(command.name)
        state.forget_version(old.version)
        return DONE


for _each in RESOURCE_TYPES:
    if _each.put_and_delete is not None:
        _add_reducers(_each.tables[0], *_each.put_and_delete)


def delete_prefixed_rows(state: State, table: type[Any], tenant: str) -> Iterator[None]:
    """Delete the rows whose names have the tenant's prefix."""
    rows = state.tables[table]
    for name in [row.name for row in rows.rows() if row.name.startswith(f"{tenant}.")]:
        rows.drop(name)
        yield
