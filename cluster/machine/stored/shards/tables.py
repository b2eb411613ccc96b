"""The tables of the shard map."""

from collections.abc import Iterable, Iterator
from typing import Any

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence
from cluster.machine.stored.shards.rows import ShardChange, ShardMap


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
