"""What can be taken back: for an hour, and as far as there is room.

An entry is opened before a command about many things, which then writes what these were, page by
page. An undo takes the pages one by one: whoever is interrupted goes on with those that are left.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.audit.trail import Label
from cluster.machine.base.levels import ISOLATION
from cluster.machine.base.records import lists_by_weight
from cluster.machine.base.shares import Usage
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.dead_letters.table import letter_weight
from cluster.machine.undo.former import (
    SKIPPED,
    Former,
    decode_former,
    former_of,
    ids_in,
    letters_of,
    mark,
)
from cluster.plan import Count, Id

if TYPE_CHECKING:
    from cluster.machine.base.steps import Steps
    from cluster.machine.jobs.dead_letters.table import DeadJob
    from cluster.machine.jobs.links.tables import Dependents
    from cluster.machine.state import State
    from cluster.machine.tables import Job
    from cluster.machine.time.shift import Shift

KEPT_MS = 3_600_000
BYTES_MAX = 64 << 20  # of all pages; whoever has the most of them makes room
PAGE_BYTES = 1 << 20
ENTRIES_MAX = 10_000
ENTRY_BYTES = 200  # beside its page
PREFIX = "n:"  # among the keys that expire

INDEXED_BYTES = 150  # of a job that a table of this node names beside the page

APART = ("followed", "left")  # pages of jobs that nobody wants back

Kind = Literal["cancelled", "purged", "replayed", "followed", "schedule", "left"]


class BeginUndo(Struct, array_like=True, frozen=True, gc=False, tag=181):
    """Open an entry for what commands do that name it. `tenant`: whose share of the room it
    takes."""

    action: Label
    by: Label = ""
    tenant: Label = ""


class Undo(Struct, array_like=True, frozen=True, gc=False, tag=182):
    """Take one page back. The machine forgets what has ended, so the leader says which of the jobs
    that others waited for have `completed`."""

    undo_id: Id
    page: Count
    completed: list[Id] = []


class UndoEntry(Struct, array_like=True, frozen=True, gc=False):
    """`jobs` were written down, `undone` of them came back, `lost` had to make room, and `left`
    will not come back. `pages`: how many there were so far."""

    id: int
    at_ms: int
    action: str
    by: str = ""
    tenant: str = ""
    jobs: int = 0
    undone: int = 0
    lost: int = 0
    pages: int = 0
    left: int = 0


class UndoPage(Struct, array_like=True, frozen=True, gc=False):
    """`jobs`, as `data` has them.

    `ran`: those whose attempts were told to stop; what follows their end comes later. `first`: the
    lowest id of a job. `tried`: how many of the entry were undone when it was last tried to bring
    these back; -1: never. `undos`: functions, with the first and last job that takes back their
    calls. A page of the kind "left" names jobs that will not come back, and why."""

    undo_id: int
    number: int
    kind: Kind
    jobs: int
    data: bytes
    ran: tuple[int, ...] = ()
    first: int = 0
    tried: int = -1
    undos: tuple[tuple[int, int, int], ...] = ()

    @property
    def size(self) -> int:
        indexed = len(self.ran) + len(self.undos)
        return len(self.data) + indexed * INDEXED_BYTES + ENTRY_BYTES

    @property
    def turn(self) -> tuple[int, int, int]:
        """Which page is taken back first: what was cancelled although it had only followed from the
        same deed, then jobs before those that wait for them, then what followed."""
        if self.kind == "followed":
            return self.tried, 2, self.number
        if self.first > self.undo_id:
            return self.tried, 0, -self.first
        return self.tried, 1, self.first

    def former(self) -> Former:
        return decode_former(self.data)

    def named(self) -> list[int]:
        """The jobs of a page that has only their ids."""
        return [int.from_bytes(self.data[at : at + 8], "big") for at in range(0, 8 * self.jobs, 8)]

    def codes(self) -> dict[int, int]:
        """Why jobs that are left will not come back."""
        return dict(zip(self.named(), self.data[8 * self.jobs :], strict=True))


def _parts(state: State, letters: Sequence[DeadJob]) -> Iterator[list[DeadJob]]:
    """So that large payloads and step results hold nobody up for long."""
    functions = state.tables.functions
    if state.level < ISOLATION or not functions.large.total:
        return lists_by_weight(letters, letter_weight, PAGE_BYTES)

    def weight(some: list[DeadJob]) -> int:
        rows = filter(None, (functions.find(letter.job.id) for letter in some))
        return letter_weight(some) + sum([row.size for row in rows])

    return lists_by_weight(letters, weight, PAGE_BYTES)


def _packed(job_ids: list[int]) -> bytes:
    return b"".join(job_id.to_bytes(8, "big") for job_id in job_ids)


class UndoRecord(Struct, array_like=True, gc=False):
    """Some of them in a snapshot."""

    entries: list[UndoEntry]
    pages: list[UndoPage]


class UndoLog:
    """The table."""

    section = "undo_log"
    record = UndoRecord

    def __init__(self) -> None:
        self.entries: dict[int, UndoEntry] = {}
        self.pages: dict[int, dict[int, UndoPage]] = {}  # by entry and number
        self.writes_to = 0  # only inside a command: what follows from it belongs to this entry
        self._followed: list[int] = []  # until `close`
        self._undos: list[tuple[int, int, int]] = []  # until `close`
        self._undone_by: dict[int, range] = {}  # by function: the jobs that take back its calls
        self._ran: dict[int, int] = {}  # by job: the entry
        self._bytes = Counter[str]()  # by tenant
        self._counts = Usage()  # of entries

    def __len__(self) -> int:
        return len(self.entries) + sum(map(len, self.pages.values()))

    def records(self) -> Iterator[UndoRecord]:
        if self.entries:
            yield UndoRecord([*self.entries.values()], [])
        pages = (page for of_one in self.pages.values() for page in of_one.values())
        for some in lists_by_weight(pages, lambda part: sum(page.size for page in part)):
            yield UndoRecord([], some)

    def load(self, record: UndoRecord) -> None:
        for entry in record.entries:
            self.entries[entry.id] = entry
            self._counts.add(entry.tenant)
        for page in record.pages:
            self._put(page)

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((f"{PREFIX}{e.id}", e.at_ms + KEPT_MS) for e in self.entries.values())

    # -- writing -----------------------------------------------------------------------------------

    def open(self, state: State, entry: UndoEntry) -> None:
        """If there are too many entries, the tenant that has the most loses its oldest."""
        if len(self.entries) >= ENTRIES_MAX:
            tenant = self._counts.largest() if state.level >= ISOLATION else None
            self.drop(next(old.id for old in self.entries.values() if tenant in (None, old.tenant)))
        self.entries[entry.id] = entry
        self._counts.add(entry.tenant)

    def keep_live(
        self, state: State, jobs: Sequence[Job], skipped: Sequence[Dependents] = ()
    ) -> Steps[None]:
        """Live jobs that are about to be cancelled, or skipped with the row by which they wait."""
        letters = letters_of(jobs, state.now_ms, SKIPPED if skipped else "")
        yield from self.keep(state, "cancelled", letters, skipped)

    def keep(
        self, state: State, kind: Kind, letters: Sequence[DeadJob], waits: Sequence[Dependents] = ()
    ) -> Steps[None]:
        """Write down what these jobs are, for the entry that is written to."""
        old = [letter for letter in letters if letter.job.id < self.writes_to]
        new = [letter for letter in letters if letter.job.id > self.writes_to]  # see `turn`
        for count, some in enumerate(chain(_parts(state, old), _parts(state, new))):
            if count:
                yield
            ran = tuple(each.job.id for each in some if each.job.state == lifecycle.RUNNING)
            former = former_of(state, some, waits)
            if not self._gives_up(state, former):
                self.write(kind, former, ran)

    def _gives_up(self, state: State, former: Former) -> bool:
        """Counts these jobs as lost if their steps alone cannot fit. Encoding them first would read
        gigabytes from disk when thousands of functions are cancelled."""
        entry = self.entries.get(self.writes_to)
        if state.level < ISOLATION or not former.functions:
            return False
        if entry is not None:
            size = sum([len(each.value) for row in former.functions for each in row.records])
            own = self._bytes[entry.tenant] + size
            is_largest = own > max(self._bytes.values(), default=0)
            if not is_largest or self._bytes.total() + size <= BYTES_MAX:
                return False
            jobs = len(former.letters.jobs.ids)
            self.entries[entry.id] = replace(entry, jobs=entry.jobs + jobs, lost=entry.lost + jobs)
        return True

    @staticmethod
    def letters(state: State, job_ids: Iterable[int]) -> list[DeadJob]:
        """The dead letters among these."""
        dead = state.tables.dead
        return [dead[job_id] for job_id in dict.fromkeys(job_ids) if job_id in dead]

    def before_replay(self, state: State, job_ids: Iterable[int]) -> Former | None:
        letters = self.letters(state, job_ids)
        return former_of(state, letters) if letters else None

    def keep_replayed(self, state: State, former: Former) -> None:
        """Write down what those dead letters were that live again."""
        rows = state.tables.jobs.rows_of(former.letters.jobs.ids)
        if rows:
            former = former.only({row.id for row in rows})
            former.marks.update((row.id, mark(row)) for row in rows)
            if not self._gives_up(state, former):
                self.write("replayed", former)

    def write(self, kind: Kind, former: Former, ran: tuple[int, ...] = ()) -> None:
        ids = former.letters.jobs.ids
        self.write_page(UndoPage(0, 0, kind, len(ids), former.encoded(), ran, min(ids)))

    def write_page(self, page: UndoPage) -> None:
        """For the entry that is written to."""
        entry = self.entries.get(self.writes_to)
        if entry is None:  # it had to make room
            return
        page = replace(page, undo_id=entry.id, number=entry.pages)
        told = 0 if page.kind in APART else page.jobs
        self.entries[entry.id] = replace(entry, pages=entry.pages + 1, jobs=entry.jobs + told)
        self._put(page)
        while self._bytes.total() > BYTES_MAX:
            most = max(self._bytes, key=lambda tenant: (self._bytes[tenant], tenant))
            if (
                most == entry.tenant
            ):  # who does this now is told; others rely on what they were told
                self._lose(page)
            else:
                undo_id = next(i for i in self.pages if self.entries[i].tenant == most)
                self._lose(next(iter(self.pages[undo_id].values())))

    def _put(self, page: UndoPage) -> None:
        self.pages.setdefault(page.undo_id, {})[page.number] = page
        self._bytes[self.entries[page.undo_id].tenant] += page.size
        self._ran.update(dict.fromkeys(page.ran, page.undo_id))
        self._undone_by.update((job_id, range(a, b + 1)) for job_id, a, b in page.undos)

    def _lose(self, page: UndoPage) -> None:
        self.take(page.undo_id, page.number)
        entry = self.entries[page.undo_id]
        if page.kind not in APART:
            self.entries[entry.id] = replace(entry, lost=entry.lost + page.jobs)

    def follow(self, job_id: int) -> None:
        """This job exists because others ended."""
        if self.writes_to:
            self._followed.append(job_id)

    def follow_undos(self, function: int, first: int, last: int) -> None:
        """These jobs take back the calls of a function that was cancelled."""
        if self.writes_to:
            self._undos.append((function, first, last))

    def undos_of(self, function: int) -> range:
        """Empty if nobody knows."""
        return self._undone_by.get(function, range(0))

    def write_for_stopped(self, job_id: int) -> None:
        """The attempt of a cancelled job has ended: what follows belongs to the same entry."""
        self.writes_to = self._ran.get(job_id, 0)

    def close(self) -> None:
        """All that followed from a command is there."""
        if self._followed or self._undos:
            ids, undos = self._followed, tuple(self._undos)
            self.write_page(UndoPage(0, 0, "followed", len(ids), _packed(ids), undos=undos))
            self._followed, self._undos = [], []
        self.writes_to = 0

    def open_pages(self, undo_id: int) -> list[UndoPage]:
        """Those that can be taken back, in the order for that."""
        pages = self.pages.get(undo_id, {}).values()
        return sorted((page for page in pages if page.kind != "left"), key=lambda page: page.turn)

    def cancelled(self, job_ids: set[int]) -> Steps[set[int]]:
        """Those of these jobs that live again when another entry is undone."""
        found = set[int]()
        for page in [page for pages in self.pages.values() for page in pages.values()]:
            if page.kind == "cancelled":
                found |= job_ids.intersection(ids_in(page.data))
                yield
        return found

    # -- taking back -------------------------------------------------------------------------------

    def take(self, undo_id: int, number: int) -> UndoPage | None:
        """The page, which is no longer here; None if there is none."""
        pages = self.pages.get(undo_id, {})
        page = pages.pop(number, None)
        if page is None:
            return None
        if not pages:
            del self.pages[undo_id]
        tenant = self.entries[undo_id].tenant
        self._bytes[tenant] -= page.size
        if not self._bytes[tenant]:
            del self._bytes[tenant]
        for job_id in page.ran:
            if self._ran.get(job_id) == undo_id:
                del self._ran[job_id]
        for function, first, _ in page.undos:
            if self.undos_of(function)[:1] == range(first, first + 1):
                del self._undone_by[function]
        return page

    def restore(self, page: UndoPage) -> None:
        """Nothing has come of it."""
        self._put(page)

    def put_back(self, page: UndoPage, former: Former, left: set[int]) -> None:
        """These jobs of a page cannot come back yet."""
        ran = tuple(job_id for job_id in page.ran if job_id in left)
        data, tried = former.only(left).encoded(), self.entries[page.undo_id].undone
        self._put(replace(page, jobs=len(left), data=data, ran=ran, first=min(left), tried=tried))

    def remove_queues(self, page: UndoPage, prefix: str, code: int) -> None:
        """Remove the jobs in queues with this prefix from a page. An undo names them with this
        code."""
        former = page.former()
        ids = former.letters.jobs.ids
        kept = {e.job.id for e in former.jobs() if not e.job.kind.spec.queue.startswith(prefix)}
        self.take(page.undo_id, page.number)
        if kept:
            data = former.without_queues(prefix).encoded()
            ran = tuple(job_id for job_id in page.ran if job_id in kept)
            self._put(replace(page, jobs=len(kept), data=data, ran=ran, first=min(kept)))
        self.count_undone(page.undo_id, 0, len(ids) - len(kept))
        self.name_left(page.undo_id, {job_id: code for job_id in ids if job_id not in kept})

    def remove_schedule(self, page: UndoPage) -> None:
        """Remove a deleted schedule for good, and its entry if that holds nothing else."""
        self.take(page.undo_id, page.number)
        entry = self.entries[page.undo_id]
        self.entries[entry.id] = replace(entry, jobs=entry.jobs - 1)
        if entry.jobs == 1:
            self.drop(entry.id)

    def name_left(self, undo_id: int, codes: dict[int, int]) -> None:
        """These jobs will not come back. Whoever asks again is told again."""
        if codes:
            data = _packed([*codes]) + bytes(codes.values())
            self.writes_to = undo_id
            self.write_page(UndoPage(0, 0, "left", len(codes), data))
            self.writes_to = 0

    def count_undone(self, undo_id: int, count: int, left: int = 0) -> None:
        entry = self.entries[undo_id]
        told = {"undone": entry.undone + count, "left": entry.left + left}
        self.entries[undo_id] = replace(entry, **told)

    def drop(self, undo_id: int) -> None:
        for number in [*self.pages.get(undo_id, ())]:
            self.take(undo_id, number)
        if (entry := self.entries.pop(undo_id, None)) is not None:
            self._counts.add(entry.tenant, -1)

    def set_back(self, shift: Shift) -> None:
        """What was written down is full of moments of the wrong time."""
        for undo_id in [*self.entries]:
            self.drop(undo_id)

    def check(self) -> None:
        assert not (self.writes_to or self._followed or self._undos), (
            "an entry is written to after its command"
        )
        sizes = Counter[str]()
        for undo_id, pages in self.pages.items():
            assert pages, f"undo {undo_id} keeps no page"
            sizes[self.entries[undo_id].tenant] += sum(page.size for page in pages.values())
        assert sizes == self._bytes, "bytes of what can be undone"
        assert sizes.total() <= BYTES_MAX, "too much can be undone"
