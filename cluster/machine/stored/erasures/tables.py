"""The numbered record of erasures. A row has ids, and never the filter that selected them."""

import struct
from collections.abc import Collection, Iterator

from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.erasures.rows import CleanedStore, Erasure, ScrubRequest

# Beyond either limit, the oldest rows are evicted.
ROWS_MAX = 50_000
IDS_MAX = 1_000_000
STORES_MAX = 100


def pack_ids(ids: Collection[int]) -> bytes:
    return struct.pack(f"<{len(ids)}q", *sorted(ids))


class Erasures(KeyedTable[int, Erasure]):
    """Invariant: the numbers are consecutive, and the newest row is never evicted."""

    section = "erasures"
    row = Erasure
    timestamp_fields = ("at_ms",)

    def __init__(self) -> None:
        super().__init__()
        self.last_number = 0
        self.awaiting_files: dict[int, Erasure] = {}  # the rows with `files`, oldest first
        self._id_count = 0

    def put(self, row: Erasure) -> None:
        if row.number > self.last_number:
            self.last_number = row.number
            self._id_count += row.id_count
        self._rows[row.number] = row
        if row.files:
            self.awaiting_files[row.number] = row
        else:
            self.awaiting_files.pop(row.number, None)

    def add(self, row: Erasure) -> None:
        """Append the row with the next number. A row that awaits files is not evicted."""
        self.put(row)
        while self.is_full and self.evicted_to < min(self.files_deleted_to, row.number - 1):
            self._id_count -= self._rows.pop(self.evicted_to + 1).id_count

    @property
    def is_full(self) -> bool:
        return len(self._rows) > ROWS_MAX or self._id_count > IDS_MAX

    @property
    def evicted_to(self) -> int:
        return self.last_number - len(self._rows)

    @property
    def files_deleted_to(self) -> int:
        """The number up to which no erasure waits for workers to delete large files."""
        return next(iter(self.awaiting_files), self.last_number + 1) - 1

    def find(self, number: int) -> Erasure | None:
        return self._rows.get(number)

    def after(self, number: int) -> Iterator[Erasure]:
        """Iterate over the rows with higher numbers, oldest first."""
        first = max(number, self.evicted_to) + 1
        return map(self._rows.__getitem__, range(first, self.last_number + 1))

    def check(self) -> None:
        assert [*self._rows.values()] == [*self.after(0)], "an erasure is missing"


class ScrubRequests(KeyedTable[None, ScrubRequest]):
    section = "scrub_requests"
    row = ScrubRequest
    timestamp_fields = ("at_ms",)

    def put(self, row: ScrubRequest) -> None:
        self._rows[None] = row

    @property
    def last(self) -> ScrubRequest:
        return self._rows.get(None) or ScrubRequest()


class CleanedStores(KeyedTable[str, CleanedStore]):
    section = "cleaned_stores"
    row = CleanedStore
    timestamp_fields = ("at_ms",)

    def put(self, row: CleanedStore) -> None:
        self._rows[row.address] = row
        if len(self._rows) > STORES_MAX:
            del self._rows[min(self._rows.values(), key=lambda each: each.at_ms).address]

    def find(self, address: str) -> CleanedStore | None:
        return self._rows.get(address)
