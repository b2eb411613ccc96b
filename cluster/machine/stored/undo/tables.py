"""The undo log, which keeps before-images of bulk operations for an hour, within a size limit.

An entry is opened before a bulk operation, whose commands then write pages of before-images to it.
An undo consumes the pages one by one, so an interrupted undo can continue with the rest.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import WarmRows
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.base.snapshot_record_splitting import ValueRecords, chunks_by_weight
from cluster.machine.base.tenant_row_quotas import TenantUsage
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs.rows import text_length
from cluster.machine.stored.undo.before_image import BeforeImage, ids_in
from cluster.machine.stored.undo.rows import UndoEntry, UndoKind, UndoPage, UndoRecord

RETENTION_MS = 3_600_000
BYTES_MAX = 64 << 20  # all pages; the tenant that uses the most loses pages first
PAGE_BYTES = 1 << 20
ENTRIES_MAX = 10_000
PREFIX = "n:"  # marks undo entries among the expiry timer keys

LIST_ONLY_KINDS = ("followed", "left")  # page kinds whose jobs are not to be restored


def _pack_ids(job_ids: list[int]) -> bytes:
    return b"".join(job_id.to_bytes(8, "big") for job_id in job_ids)


class UndoLog:
    """The table of undo entries and their pages."""

    section = "undo_log"
    record = UndoRecord

    def __init__(self) -> None:
        self.entries: dict[int, UndoEntry] = {}
        self.pages: dict[int, dict[int, UndoPage]] = {}  # by entry and number
        self.current_entry_id = 0  # the entry that the current command writes to; otherwise 0
        self._follow_up_ids: list[int] = []  # until `close`
        self._pending_compensations: list[tuple[int, int, int]] = []  # until `close`
        self._compensations: dict[int, range] = {}  # function id -> its compensation jobs
        self._entry_by_stopping_job: dict[int, int] = {}  # id of a stopping job -> entry id
        self._bytes = Counter[str]()  # by tenant
        self._counts = TenantUsage()  # of entries
        self.warm = WarmRows()  # shared with `Tables`

    def __len__(self) -> int:
        return len(self.entries) + sum(map(len, self.pages.values()))

    def records_in_parts(self) -> ValueRecords:
        return ValueRecords([self.entries, self.pages], self._records_of)

    def records(self) -> Iterator[object]:
        return iter(self.records_in_parts())

    @staticmethod
    def _records_of(values: list[UndoEntry | dict[int, UndoPage]]) -> Iterator[UndoRecord]:
        if entries := [each for each in values if isinstance(each, UndoEntry)]:
            yield UndoRecord(entries, [])
        pages = chain.from_iterable(each.values() for each in values if isinstance(each, dict))
        for batch in chunks_by_weight(pages, lambda part: sum(page.size for page in part)):
            yield UndoRecord([], batch)

    def load(self, record: UndoRecord) -> None:
        for entry in record.entries:
            self.entries[entry.id] = entry
            self._counts.add(entry.tenant)
        for page in record.pages:
            self._put(page)

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((f"{PREFIX}{e.id}", e.at_ms + RETENTION_MS) for e in self.entries.values())

    # -- writing -----------------------------------------------------------------------------------

    def open(self, entry: UndoEntry, level: int) -> None:
        """Add an entry. If there are too many, the tenant that has the most loses its oldest."""
        if len(self.entries) >= ENTRIES_MAX:
            tenant = self._counts.largest() if level >= LEVEL_12 else None
            self.drop(next(old.id for old in self.entries.values() if tenant in (None, old.tenant)))
        self.entries[entry.id] = entry
        self._counts.add(entry.tenant)

    def drop_if_too_large(self, before_image: BeforeImage, level: int) -> bool:
        """Return whether a before-image must be dropped because its cold values alone cannot fit
        into the undo log, and count its jobs as lost if so. Encoding it first would read gigabytes
        from disk when thousands of functions are cancelled or dead letters replayed."""
        entry = self.entries.get(self.current_entry_id)
        if level < (LEVEL_12 if before_image.functions else LEVEL_13):
            return False
        if entry is not None:
            size = sum([len(each.value) for row in before_image.functions for each in row.records])
            if level >= LEVEL_13:
                letters = before_image.letters
                extras = letters.jobs.extras
                size += sum(map(len, letters.logs)) + sum(map(len, letters.jobs.payloads))
                size += sum([text_length(each.attempts) for each in extras if each.attempts])
            if not size and not before_image.functions:
                return False
            tenant_bytes = self._bytes[entry.tenant] + size
            is_largest = tenant_bytes > max(self._bytes.values(), default=0)
            if not is_largest or self._bytes.total() + size <= BYTES_MAX:
                return False
            job_count = len(before_image.letters.jobs.ids)
            self.entries[entry.id] = replace(
                entry, jobs=entry.jobs + job_count, lost=entry.lost + job_count
            )
        return True

    def write(
        self, kind: UndoKind, before_image: BeforeImage, running_ids: tuple[int, ...] = ()
    ) -> None:
        ids = before_image.letters.jobs.ids
        self.write_page(
            UndoPage(
                undo_id=0,
                number=0,
                kind=kind,
                jobs=len(ids),
                data=before_image.encoded(),
                ran=running_ids,
                first=min(ids),
            )
        )

    def write_page(self, page: UndoPage) -> None:
        """Append a page to the current entry, and evict pages if the log is too large."""
        entry = self.entries.get(self.current_entry_id)
        if entry is None:  # The entry was evicted.
            return
        page = replace(page, undo_id=entry.id, number=entry.pages)
        job_count = 0 if page.kind in LIST_ONLY_KINDS else page.jobs
        self.entries[entry.id] = replace(entry, pages=entry.pages + 1, jobs=entry.jobs + job_count)
        self._put(page)
        while self._bytes.total() > BYTES_MAX:
            largest_tenant = max(self._bytes, key=lambda tenant: (self._bytes[tenant], tenant))
            if largest_tenant == entry.tenant:
                # Drop the new page: its caller learns of the loss, but others rely on older pages.
                self._evict(page)
            else:
                undo_id = next(i for i in self.pages if self.entries[i].tenant == largest_tenant)
                self._evict(next(iter(self.pages[undo_id].values())))

    def _put(self, page: UndoPage) -> None:
        self.pages.setdefault(page.undo_id, {})[page.number] = page
        self.warm.undo_pages.add((page.undo_id, page.number))
        self.warm.size += len(page.data)
        self._bytes[self.entries[page.undo_id].tenant] += page.size
        self._entry_by_stopping_job.update(dict.fromkeys(page.ran, page.undo_id))
        self._compensations.update((job_id, range(a, b + 1)) for job_id, a, b in page.undos)

    def _evict(self, page: UndoPage) -> None:
        self.take(page.undo_id, page.number)
        entry = self.entries[page.undo_id]
        if page.kind not in LIST_ONLY_KINDS:
            self.entries[entry.id] = replace(entry, lost=entry.lost + page.jobs)

    def record_follow_up(self, job_id: int) -> None:
        """Record a job that was created because the current operation ended other jobs."""
        if self.current_entry_id:
            self._follow_up_ids.append(job_id)

    def record_compensations(self, function_id: int, first: int, last: int) -> None:
        """Record the range of jobs that compensate the calls of a cancelled function."""
        if self.current_entry_id:
            self._pending_compensations.append((function_id, first, last))

    def compensation_ids(self, function_id: int) -> range:
        """Return the ids of a function's compensation jobs, or an empty range if unknown."""
        return self._compensations.get(function_id, range(0))

    def write_for_stopped(self, job_id: int) -> None:
        """Direct further writes to the undo entry that cancelled this running job, so that the
        follow-up jobs created when its attempt stops are recorded there."""
        self.current_entry_id = self._entry_by_stopping_job.get(job_id, 0)

    def close(self) -> None:
        """Finish a command: write its follow-up jobs as a page, and leave the current entry."""
        if self._follow_up_ids or self._pending_compensations:
            ids, undos = self._follow_up_ids, tuple(self._pending_compensations)
            self.write_page(UndoPage(0, 0, "followed", len(ids), _pack_ids(ids), undos=undos))
            self._follow_up_ids, self._pending_compensations = [], []
        self.current_entry_id = 0

    def restorable_pages(self, undo_id: int) -> list[UndoPage]:
        """Return an entry's restorable pages, in the order in which to restore them."""
        pages = self.pages.get(undo_id, {}).values()
        return sorted((page for page in pages if page.kind != "left"), key=lambda page: page.turn)

    def cancelled(self, job_ids: set[int]) -> Yielding[set[int]]:
        """Return those of these jobs that an undo of some cancellation would restore."""
        found = set[int]()
        for page in [page for pages in self.pages.values() for page in pages.values()]:
            if page.kind == "cancelled":
                found |= job_ids.intersection(ids_in(bytes(page.data)))
                yield
        return found

    # -- taking back -------------------------------------------------------------------------------

    def take(self, undo_id: int, number: int) -> UndoPage | None:
        """Remove a page and return it, or None if it does not exist."""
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
            if self._entry_by_stopping_job.get(job_id) == undo_id:
                del self._entry_by_stopping_job[job_id]
        for function_id, first, _ in page.undos:
            if self.compensation_ids(function_id)[:1] == range(first, first + 1):
                del self._compensations[function_id]
        return page

    def restore(self, page: UndoPage) -> None:
        """Put back a page that was taken but could not be applied."""
        self._put(page)

    def put_back(self, page: UndoPage, before_image: BeforeImage, deferred_ids: set[int]) -> None:
        """Put back the part of a page whose jobs, `deferred_ids`, cannot be restored yet."""
        running_ids = tuple(job_id for job_id in page.ran if job_id in deferred_ids)
        data, tried = before_image.only(deferred_ids).encoded(), self.entries[page.undo_id].undone
        self._put(
            replace(
                page,
                jobs=len(deferred_ids),
                data=data,
                ran=running_ids,
                first=min(deferred_ids),
                tried=tried,
            )
        )

    def remove_queues(self, page: UndoPage, prefixes: tuple[str, ...], code: int) -> None:
        """Remove the jobs in queues with this prefix from a page. An undo reports them with this
        rejection code."""
        jobs = [letter.job for letter in page.before_image().jobs()]
        kept_ids = {job.id for job in jobs if not job.spec_row.spec.queue.startswith(prefixes)}
        self.keep_jobs(page, kept_ids, code)

    def keep_jobs(self, page: UndoPage, kept_ids: set[int], code: int) -> None:
        """Remove all other jobs from a page. An undo reports them with this rejection code."""
        before_image = page.before_image()
        ids = before_image.letters.jobs.ids
        self.take(page.undo_id, page.number)
        if kept_ids:
            data = before_image.reduced_to(kept_ids).encoded()
            running_ids = tuple(job_id for job_id in page.ran if job_id in kept_ids)
            self._put(
                replace(page, jobs=len(kept_ids), data=data, ran=running_ids, first=min(kept_ids))
            )
        self.count_undone(page.undo_id, 0, len(ids) - len(kept_ids))
        self.record_unrestorable(
            page.undo_id, {job_id: code for job_id in ids if job_id not in kept_ids}
        )

    def remove_schedule(self, page: UndoPage) -> None:
        """Remove a deleted schedule for good, and its entry if that holds nothing else."""
        self.take(page.undo_id, page.number)
        entry = self.entries[page.undo_id]
        self.entries[entry.id] = replace(entry, jobs=entry.jobs - 1)
        if entry.jobs == 1:
            self.drop(entry.id)

    def record_unrestorable(self, undo_id: int, codes: dict[int, int]) -> None:
        """Record why these jobs cannot be restored, so that a repeated request reports it too."""
        if codes:
            data = _pack_ids([*codes]) + bytes(codes.values())
            self.current_entry_id = undo_id
            self.write_page(UndoPage(0, 0, "left", len(codes), data))
            self.current_entry_id = 0

    def count_undone(self, undo_id: int, count: int, unrestorable: int = 0) -> None:
        entry = self.entries[undo_id]
        counts = {"undone": entry.undone + count, "left": entry.left + unrestorable}
        self.entries[undo_id] = replace(entry, **counts)

    def drop(self, undo_id: int) -> None:
        for number in [*self.pages.get(undo_id, ())]:
            self.take(undo_id, number)
        if (entry := self.entries.pop(undo_id, None)) is not None:
            self._counts.add(entry.tenant, -1)

    def set_back(self, shift: ClockCorrection) -> None:
        """Drop all entries, because their before-images hold timestamps from the wrong clock."""
        for undo_id in [*self.entries]:
            self.drop(undo_id)

    def check(self) -> None:
        assert not (self.current_entry_id or self._follow_up_ids or self._pending_compensations), (
            "an entry is written to after its command"
        )
        sizes = Counter[str]()
        for undo_id, pages in self.pages.items():
            assert pages, f"undo {undo_id} has an empty page index"
            sizes[self.entries[undo_id].tenant] += sum(page.size for page in pages.values())
        assert sizes == self._bytes, "the byte counts of the undo log are wrong"
        assert sizes.total() <= BYTES_MAX, "the undo log exceeds its size limit"
