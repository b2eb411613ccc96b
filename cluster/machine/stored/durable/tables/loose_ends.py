"""The table of what cancellations and failures have left unfinished, from feature level 19 on.

Each row has a timer, at which `outlasting_jobs.check_loose_end` looks at the row again, or drops
it. So a row may be out of date, and its readers check that its jobs still exist.
"""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedList

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.table_protocols import KeyedTable

TIMER_PREFIX = "o:"

# The kinds of rows.
OUTLASTING = 0  # The job was given up, but may finish so that it can be undone.
ENDING = 1  # The job only waited, and was told to end.
UNCOVERED = 2  # The job has ended in that way, and has left work that no undo has reversed.
UNDOING = 3  # The job is the last of the undos that were created together.
UNWINDING = 4  # The job has ended or cleans up, and may have left work: see `nested_work`.


class LooseEnd(Struct, array_like=True, frozen=True, gc=False):
    """`owner_id` is the caller or the workflow. For the kind UNDOING, `count` is the number of
    undos, whose ids are consecutive."""

    job_id: int
    kind: int
    owner_id: int
    queue: str
    task: str
    since_ms: int
    check_ms: int = 0
    count: int = 0

    @property
    def undo_ids(self) -> range:
        return range(self.job_id - self.count + 1, self.job_id + 1)


class LooseEnds(KeyedTable[int, LooseEnd]):
    section = "loose_ends"
    row = LooseEnd

    def __init__(self) -> None:
        super().__init__()
        self.by_job = self._rows
        self.outlasting: set[int] = set()
        self.uncovered: set[int] = set()
        self._by_owner: dict[int, set[int]] = {}
        self._last_undos = SortedList()

    def is_undo(self, job_id: int) -> bool:
        last_id = next(self._last_undos.irange(job_id), 0)
        return bool(last_id) and job_id in self._rows[last_id].undo_ids

    def of_owner(self, owner_id: int) -> list[LooseEnd]:
        return [self._rows[job_id] for job_id in sorted(self._by_owner.get(owner_id, ()))]

    def put(self, row: LooseEnd) -> None:
        self.drop(row.job_id)
        self._rows[row.job_id] = row
        self._by_owner.setdefault(row.owner_id, set()).add(row.job_id)
        if row.kind == OUTLASTING:
            self.outlasting.add(row.job_id)
        elif row.kind == UNCOVERED:
            self.uncovered.add(row.job_id)
        elif row.kind == UNDOING:
            self._last_undos.add(row.job_id)

    def drop(self, job_id: int) -> None:
        if (row := self._rows.pop(job_id, None)) is None:
            return
        self.outlasting.discard(job_id)
        self.uncovered.discard(job_id)
        if row.kind == UNDOING:
            self._last_undos.remove(job_id)
        self._by_owner[row.owner_id].remove(job_id)
        if not self._by_owner[row.owner_id]:
            del self._by_owner[row.owner_id]

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((f"{TIMER_PREFIX}{row.job_id}", row.check_ms) for row in self._rows.values())

    def set_back(self, shift: ClockCorrection) -> None:
        for job_id, row in self._rows.items():
            self._rows[job_id] = replace(
                row,
                since_ms=shift.correct_past(row.since_ms),
                check_ms=shift.correct_due(row.check_ms, shift.from_ms),
            )
