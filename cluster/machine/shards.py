"""The shard map: the shard key, and the cell of each bucket of its values.

It is one row of the directory of cells, so `home` changes it and every other cell holds a copy. It
belongs to no release of an application. Invariant: its version never decreases.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.access.role_types import TenantName
from cluster.machine.base.feature_levels import LEVEL_17, LEVEL_18
from cluster.machine.base.reducer_registry import audit_view, reduces
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence
from cluster.machine.command_results import DONE, Rejected, Result
from quorate.wire.shards import BUCKETS, bucket_of

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection


class ShardMap(Struct, array_like=True, frozen=True, gc=False):
    """`buckets` has a position in `cells` for each bucket. A removed map has no cells. The jobs
    with ids below `first_job_id` were stored in `home` before there was a map."""

    version: Count
    key: Annotated[str, Meta(max_length=128)] = ""
    cells: Annotated[tuple[TenantName, ...], Meta(max_length=64)] = ()
    buckets: Annotated[bytes, Meta(max_length=BUCKETS)] = b""
    first_job_id: int = 0

    def cell_of(self, value: str) -> str:
        return self.cells[self.buckets[bucket_of(value)]]

    @property
    def is_valid(self) -> bool:
        if not self.cells:
            return not self.buckets
        return len(self.buckets) == BUCKETS and max(self.buckets) < len(self.cells)


class StoreShardMap(Struct, array_like=True, frozen=True, gc=False, tag=440):
    """Store a map with a higher version. A copy also replaces a map of the same version."""

    row: ShardMap
    is_copy: bool = False


class ShardChange(Struct, array_like=True, frozen=True, gc=False):
    """A map that `home` is about to store (see `cluster.cells.shard_change`). `ticket` tells one
    attempt from the next."""

    ticket: Annotated[int, Meta(ge=0, le=1 << 53)]
    map: ShardMap


class SetShardChange(Struct, array_like=True, frozen=True, gc=False, tag=441):
    """Record the change that is in progress, or with None that it has ended."""

    row: ShardChange | None


class ShardMaps:
    """The table that holds the latest map, if there ever was one. `active` is None if that map
    was removed."""

    section = "shard_map"
    row = ShardMap

    def __init__(self) -> None:
        self.latest: ShardMap | None = None
        self.active: ShardMap | None = None

    def __len__(self) -> int:
        return 0 if self.latest is None else 1

    @property
    def version(self) -> int:
        return 0 if self.latest is None else self.latest.version

    def rows(self) -> Iterator[ShardMap]:
        return iter(()) if self.latest is None else iter((self.latest,))

    def records_in_parts(self) -> DictRows:
        return rows_of_sequence([*self.rows()])

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.latest = row
            self.active = row if row.cells else None

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: the row has no timestamps."""

    def check(self) -> None:
        assert self.latest is None or self.latest.is_valid, "a bucket has no cell"


class ShardChanges:
    """The table that holds the change that is in progress, if any."""

    section = "shard_change"
    row = ShardChange

    def __init__(self) -> None:
        self.current: ShardChange | None = None

    def __len__(self) -> int:
        return 0 if self.current is None else 1

    def rows(self) -> Iterator[ShardChange]:
        return iter(()) if self.current is None else iter((self.current,))

    def records_in_parts(self) -> DictRows:
        return rows_of_sequence([*self.rows()])

    def load(self, rows: Iterable[Any]) -> None:
        self.current = next(iter(rows), self.current)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: the row has no timestamps."""

    def check(self) -> None:
        assert self.current is None or self.current.map.is_valid, "a bucket has no cell"


def shard_map(state: State) -> ShardMap | None:
    return state.tables[ShardMaps].active


@reduces(StoreShardMap)
def store_shard_map(state: State, command: StoreShardMap, effects: Effects) -> Result:
    table = state.tables[ShardMaps]
    row = command.row
    if not row.is_valid:
        return Rejected.CONFLICT
    if row.version < table.version or (row.version == table.version and not command.is_copy):
        return Rejected.STALE_VERSION
    table.load((row,))
    state.tables.keys.mark_changed()  # The directory and the cached plans of jobs follow this mark.
    effects.cells_changed = True
    return DONE


@reduces(SetShardChange)
def set_shard_change(state: State, command: SetShardChange, effects: Effects) -> Result:
    row = command.row
    if row is not None and not (row.map.cells and row.map.is_valid):
        return Rejected.CONFLICT
    state.tables[ShardChanges].current = row
    state.tables.keys.mark_changed()  # The directory follows this mark.
    effects.cells_changed = True
    return DONE


SHARD_MAP_TYPE = ResourceType(
    name="shard map",
    level=LEVEL_17,
    counts_as="definitions",
    tables=(ShardMaps, ShardChanges),
    commands=(SetShardChange,),
    later={LEVEL_18: (ShardChanges, SetShardChange)},
    audited={StoreShardMap: "change"},
    refusals={
        Rejected.STALE_VERSION: (
            "conflict",
            "Another request has changed the shard map meanwhile. Nothing was changed. Try again.",
        ),
    },
)


@audit_view(SHARD_MAP_TYPE)
def _describe_shard_map(state: State, command: Any) -> tuple[str, Any]:
    row = shard_map(state)
    return "shard map", None if row is None else {"key": row.key, "cells": row.cells}
