"""The numbered record of erasures. A row has ids, and never the filter that selected them."""

import struct
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from msgspec import Struct

from cluster.machine.base.reducer_registry import KeyedTable

if TYPE_CHECKING:
    from cluster.machine.state import State

# Beyond either limit, the oldest rows are evicted.
ROWS_MAX = 50_000
IDS_MAX = 1_000_000
ID_BYTES = 8
STORES_MAX = 100


def pack_ids(ids: Collection[int]) -> bytes:
    return struct.pack(f"<{len(ids)}q", *sorted(ids))


def unpack_ids(packed: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(packed) // ID_BYTES}q", packed)


class Erasure(Struct, array_like=True, frozen=True, gc=False):
    """One erasure. `tenant` is the deleted tenant, or else the tenant of the request's API key."""

    number: int
    at_ms: int
    tenant: str = ""
    deletes_tenant: bool = False
    packed_jobs: bytes = b""
    packed_workflows: bytes = b""
    files: tuple[str, ...] = ()  # the large files that workers have yet to delete
    shared_files: tuple[str, ...] = ()  # the large files that workers have kept for other jobs

    @property
    def job_ids(self) -> tuple[int, ...]:
        return unpack_ids(self.packed_jobs)

    @property
    def workflow_ids(self) -> tuple[int, ...]:
        return unpack_ids(self.packed_workflows)

    @property
    def id_count(self) -> int:
        return (len(self.packed_jobs) + len(self.packed_workflows)) // ID_BYTES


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


def erasures(state: State) -> Erasures:
    return state.tables[Erasures]


class ScrubRequest(Struct, array_like=True, frozen=True, gc=False):
    """The latest erasure request. Requests are counted even if they erase nothing, because the
    disks can have old copies of work that is no longer kept."""

    number: int = 0
    at_ms: int = 0


class ScrubRequests(KeyedTable[None, ScrubRequest]):
    section = "scrub_requests"
    row = ScrubRequest
    timestamp_fields = ("at_ms",)

    def put(self, row: ScrubRequest) -> None:
        self._rows[None] = row

    @property
    def last(self) -> ScrubRequest:
        return self._rows.get(None) or ScrubRequest()


class CleanedStore(Struct, array_like=True, frozen=True, gc=False):
    """The latest report that erased files have left a store of large files."""

    address: str
    versioning: str
    at_ms: int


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


def last_request(state: State) -> ScrubRequest:
    return state.tables[ScrubRequests].last
