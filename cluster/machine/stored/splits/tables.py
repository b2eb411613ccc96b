"""The tables of splits."""

from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.splits.rows import Split


class Splits(KeyedTable[int, Split]):
    """The table of splits, oldest first. Only the last one can be in progress."""

    section = "splits"
    row = Split
    timestamp_fields = ("cut_ms",)

    def put(self, row: Split) -> None:
        self._rows[row.number] = row

    def drop(self, number: int) -> None:
        del self._rows[number]

    @property
    def next_number(self) -> int:
        return max(self._rows, default=0) + 1

    @property
    def current(self) -> Split | None:
        return next((row for row in self._rows.values() if row.stage != "done"), None)

    @property
    def guests(self) -> tuple[str, ...]:
        """The nodes that copy this cell's state in order to start the new cell."""
        split = self.current
        return () if split is None else split.members

    def handed_over(self) -> list[Split]:
        """Return the splits whose tenants have changed their cell."""
        return [row for row in self._rows.values() if row.cut_ms]

    def check(self) -> None:
        rows = self._rows.values()
        assert sum(row.stage != "done" for row in rows) <= 1, "two splits are in progress"
        assert all(bool(row.cut_ms) == (row.stage in ("founding", "done")) for row in rows)
