"""The table of dead letters. It takes 14 bytes for a letter, about as much as a block does for a
waiting job, because a whole backlog can fail.

The table is an index from job ids to *sources*. A source holds the content of one or more letters
of the same queue and task. A new `DeadJob` is its own source, until the node moves it to a scratch
file together with its neighbours. No result depends on the source.
"""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedDict

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import ColdField, WarmRows
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import (
    DeadColumns,
    DeadJob,
    Failure,
    dead_letter_bytes,
    decode_dead_letters,
    encode_dead_letters,
    set_letter_back,
)
from cluster.machine.stored.jobs.rows import Checkpoint
from cluster.machine.stored.jobs.storage.rows import SpecRow

if TYPE_CHECKING:
    from cluster.machine.effects import EndedRun

PAGE_SIZE = 1_024  # job ids
LETTER_BYTES = 16  # of memory, with its share of the page and of the source
LETTER_WORK_BYTES = 4 << 10  # Packing an empty dead letter takes as long as writing this much.
# A source takes its space until its last letter is gone. So the letters of a page get new sources
# when only this part of them is left.
REPACK_DIVISOR = 4
# A spec with fewer letters in a page goes to disk with them. Each job may have its own tag.
SHARED_SPEC_LETTERS_MIN = 32
_ONE_OFFSET = array("I", [0])


class LetterSource(Protocol):
    """Holds dead letters. `offset` is what the table has stored for the letter. `spec_row` has the
    queue and the task of all letters, and needs no disk. Their other options may differ."""

    @property
    def spec_row(self) -> SpecRow: ...
    def spec_row_at(self, offset: int) -> SpecRow: ...
    def letter(self, job_id: int, offset: int) -> DeadJob: ...
    def failure(self, job_id: int, offset: int) -> Failure: ...


class ExpiredJobs(Struct, gc=False):
    """The source of jobs that have reached a time limit together, and never had rows."""

    ended: EndedRun
    spec_row: SpecRow

    def spec_row_at(self, offset: int) -> SpecRow:
        return self.spec_row

    def letter(self, job_id: int, offset: int) -> DeadJob:
        ended = self.ended
        job = ended.some.row(job_id, lifecycle.FAILED)
        return DeadJob(job, ended.finished_ms, ended.error_type, ended.error_message)

    def failure(self, job_id: int, offset: int) -> Failure:
        ended, spec = self.ended, self.spec_row.spec
        return Failure(job_id, spec, ended.error_type, ended.error_message, ended.finished_ms)


class LetterPlace(Struct):
    """A cold field with new letters that can share a source, or with a source that is on disk."""

    table: DeadLetters
    letters: tuple[DeadJob, ...] | LetterSource


class _Page(Struct, gc=False):
    """The letters with ids from `first` on, as columns that are sorted by id."""

    first: int
    ids: array[int]  # relative to `first`
    sources: list[LetterSource]
    offsets: array[int]
    peak: int = 0  # the most letters since they last got new sources, as of the last removal

    def position(self, job_id: int) -> int | None:
        relative_id = job_id - self.first
        position = bisect_left(self.ids, relative_id)
        return position if position < len(self.ids) and self.ids[position] == relative_id else None

    def job_ids(self) -> list[int]:
        return [*map(self.first.__add__, self.ids)]

    def insert(self, first_id: int, count: int, source: LetterSource) -> None:
        start = first_id - self.first
        at = bisect_left(self.ids, start)
        self.ids[at:at] = array("H", range(start, start + count))
        self.sources[at:at] = [source] * count
        self.offsets[at:at] = _ONE_OFFSET * count


class QueueLetters:
    """The dead letters of one queue: their number, and how many of them each page has."""

    __slots__ = ("count", "count_by_page")

    def __init__(self) -> None:
        self.count = 0
        self.count_by_page: dict[int, int] = {}

    def __len__(self) -> int:
        return self.count


class _PageIds(Sequence[dict[int, None]]):
    """The job ids of each page, for `RecordsInParts`. It reads a page only on demand."""

    def __init__(self, pages: SortedDict) -> None:
        self._pages = pages

    def __len__(self) -> int:
        return len(self._pages)

    def __getitem__(self, position: Any) -> Any:
        return dict.fromkeys(self._pages.peekitem(position)[1].job_ids())


class DeadLetters(Mapping[int, DeadJob]):
    """The dead letters in the order of their ids. A lookup may read from disk, and returns a
    `DeadJob` that must not be changed in place."""

    section = "dead"
    record = DeadColumns

    def __init__(self) -> None:
        self.count = 0
        self.by_queue: dict[str, QueueLetters] = {}
        self.changes = 0  # counted by this replica alone, to invalidate its caches
        self.warm = WarmRows()  # shared with `Tables`
        self._pages: SortedDict = SortedDict()  # by job id // PAGE_SIZE; none is empty
        self._by_key: dict[str, int | set[int]] = {}  # job ids by unique key; usually just one

    # -- reading ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        return self.count

    def __contains__(self, job_id: Any) -> bool:
        page = self._pages.get(job_id // PAGE_SIZE)
        return page is not None and page.position(job_id) is not None

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(map(_Page.job_ids, self._pages.values()))

    def __getitem__(self, job_id: int) -> DeadJob:
        page, at = self._find(job_id)
        return page.sources[at].letter(job_id, page.offsets[at])

    def _find(self, job_id: int) -> tuple[_Page, int]:
        """Return a letter's page and its position there. Raises KeyError."""
        page = self._pages[job_id // PAGE_SIZE]
        if (position := page.position(job_id)) is None:
            raise KeyError(job_id)
        return page, position

    def failure_of(self, job_id: int) -> Failure:
        """Read only the fields by which letters are grouped and sorted. Raises KeyError."""
        page, at = self._find(job_id)
        return page.sources[at].failure(job_id, page.offsets[at])

    def spec_row_of(self, job_id: int) -> SpecRow:
        """Return a letter's spec. Only a spec that few letters have is read from disk. Raises
        KeyError."""
        page, at = self._find(job_id)
        return page.sources[at].spec_row_at(page.offsets[at])

    def count_by_task(self) -> Counter[str]:
        """Count the letters of each task, without reading from disk."""
        sources = chain.from_iterable(page.sources for page in self._pages.values())
        return Counter(source.spec_row.spec.name for source in sources)

    def ids_below(self, before_id: int) -> Iterator[int]:
        """Yield the ids below `before_id` (0: all ids) in descending order."""
        last_page = before_id // PAGE_SIZE if before_id else None
        for number in self._pages.irange(maximum=last_page, reverse=True):
            ids = self._pages[number].job_ids()
            yield from reversed(ids[: bisect_left(ids, before_id)] if before_id else ids)

    def ids_in(self, queue: str) -> Iterator[int]:
        """Yield the ids of a queue's letters in ascending order. The table may change meanwhile."""
        letters = self.by_queue.get(queue)
        for number in sorted(letters.count_by_page) if letters else ():
            if (page := self._pages.get(number)) is not None:
                yield from [
                    page.first + relative_id
                    for relative_id, source in zip(page.ids, page.sources, strict=True)
                    if source.spec_row.spec.queue == queue
                ]

    def sample(self, step: int) -> list[int]:
        """Return one of every `step` ids."""
        ids, skipped = list[int](), step // 2
        for page in self._pages.values():
            ids += map(page.first.__add__, page.ids[skipped::step])
            skipped = (skipped - len(page.ids)) % step
        return ids

    def has_any_key(self, keys: list[str]) -> bool:
        return not self._by_key.keys().isdisjoint(keys)

    def last_of_key(self, key: str, before: int) -> int:
        """Return the newest dead letter with this unique key and an id below `before`, or 0."""
        ids = self._by_key.get(key, 0)
        return max((i for i in (ids if isinstance(ids, set) else (ids,)) if i < before), default=0)

    # -- changing --------------------------------------------------------------------------------

    def add(self, letter: DeadJob) -> None:
        """Add the letter of a job that has none."""
        job = letter.job
        self._insert(job.id, 1, letter, job.spec_row)
        if job.extra is not None and job.extra.unique_key:
            known = self._by_key.setdefault(job.extra.unique_key, job.id)
            if isinstance(known, set):
                known.add(job.id)
            elif known != job.id:
                self._by_key[job.extra.unique_key] = {known, job.id}

    def add_expired(self, ids: range, ended: EndedRun, spec_row: SpecRow) -> None:
        """Add the letters of jobs that have no rows and no unique keys."""
        source = ExpiredJobs(ended, spec_row)
        self.warm.size += ended.some.payload_bytes(ids)
        while ids:
            count = min(PAGE_SIZE - ids.start % PAGE_SIZE, len(ids))
            self._insert(ids.start, count, source, spec_row)
            ids = ids[count:]

    def _insert(self, first_id: int, count: int, source: LetterSource, spec_row: SpecRow) -> None:
        """Insert consecutive ids that belong to one page."""
        number = first_id // PAGE_SIZE
        if (page := self._pages.get(number)) is None:
            page = self._pages[number] = _Page(number * PAGE_SIZE, array("H"), [], array("I"))
        page.insert(first_id, count, source)
        self._count(spec_row.spec.queue, number, count)
        self.warm.jobs.add(first_id)

    def _count(self, queue: str, page_number: int, added: int) -> None:
        self.changes += 1
        self.count += added
        if (letters := self.by_queue.get(queue)) is None:
            letters = self.by_queue[queue] = QueueLetters()
        letters.count += added
        letters.count_by_page[page_number] = letters.count_by_page.get(page_number, 0) + added

    def _uncount(self, queue: str, page_number: int) -> None:
        self._count(queue, page_number, -1)
        letters = self.by_queue[queue]
        if not letters.count:
            del self.by_queue[queue]
        elif not letters.count_by_page[page_number]:
            del letters.count_by_page[page_number]

    def drop(self, job_id: int) -> DeadJob | None:
        """Remove and return a dead letter, or return None if there is none with this id."""
        if job_id not in self:
            return None
        page, at = self._find(job_id)
        page.peak = max(page.peak, len(page.ids))
        letter = page.sources.pop(at).letter(job_id, page.offsets.pop(at))
        del page.ids[at]
        self._uncount(letter.spec_row.spec.queue, job_id // PAGE_SIZE)
        if not page.ids:
            del self._pages[job_id // PAGE_SIZE]
        elif len(page.ids) <= page.peak // REPACK_DIVISOR:
            page.peak = len(page.ids)
            for other_id in page.job_ids():
                self._replace(self[other_id])
        if (extra := letter.job.extra) is not None and extra.unique_key:
            key_ids = self._by_key[extra.unique_key]
            if isinstance(key_ids, set) and len(key_ids) > 1:
                key_ids.remove(job_id)
            else:
                del self._by_key[extra.unique_key]
        return letter

    def attach(self, checkpoint: Checkpoint) -> None:
        """Give a letter the checkpoint of its job. Raises KeyError."""
        self._replace(replace(self[checkpoint.job_id], checkpoint=checkpoint))

    def _replace(self, letter: DeadJob) -> None:
        page, at = self._find(letter.job.id)
        page.sources[at] = letter
        self.warm.jobs.add(letter.job.id)

    def set_back(self, shift: ClockCorrection) -> None:
        self.changes += 1
        for job_id in self:
            if self.failure_of(job_id).finished_ms > shift.to_ms:
                self._replace(set_letter_back(self[job_id], shift))

    def clear_slowly(self) -> None:
        """Free the letters page by page, so that other threads can run meanwhile."""
        while self._pages:
            self._pages.popitem()

    # -- moving to disk --------------------------------------------------------------------------

    def cold_fields(self, job_ids: Iterable[int] | None = None) -> Iterator[ColdField]:
        """Yield the cold fields of the pages of these ids, or else of all pages."""
        numbers = self._pages if job_ids is None else {each // PAGE_SIZE for each in job_ids}
        for number in sorted(numbers):
            if (page := self._pages.get(number)) is not None:
                yield from self._cold_fields_of(page)

    def _cold_fields_of(self, page: _Page) -> Iterator[ColdField]:
        new_by_spec = defaultdict[int, list[DeadJob]](list)
        for source in dict(zip(map(id, page.sources), page.sources, strict=True)).values():
            if isinstance(source, DeadJob):
                new_by_spec[id(source.spec_row)].append(source)
            elif isinstance(source, ExpiredJobs):
                yield source.ended.some.payload_field()
            else:
                yield LetterPlace(self, source), "letters"
        for letters in _without_small_groups(new_by_spec.values()):
            for chunk in chunks_by_weight(letters, packing_work):
                yield LetterPlace(self, tuple(chunk)), "letters"

    def unshare(self) -> Iterator[int]:
        """Take the letters out of sources that may have dropped ones, and yield their sizes."""
        for number in [*self._pages]:
            yield 0
            for job_id in self._in_partial_sources(number):
                if job_id in self:
                    letter = self[job_id]
                    self._replace(letter)
                    yield packing_work([letter])

    def _in_partial_sources(self, page_number: int) -> list[int]:
        if (page := self._pages.get(page_number)) is None:
            return []
        counts = Counter(map(id, page.sources))
        return [
            job_id
            for job_id, source in zip(page.job_ids(), page.sources, strict=True)
            if isinstance(source, ExpiredJobs)
            or (isinstance(source, Sized) and len(source) > counts[id(source)])
        ]

    def move(self, letters: Iterable[DeadJob], source: LetterSource, offsets: list[int]) -> None:
        """Give the letters a source with the same content, unless they have changed meanwhile."""
        for letter, offset in zip(letters, offsets, strict=True):
            if letter.job.id in self:
                page, at = self._find(letter.job.id)
                if page.sources[at] is letter:
                    page.sources[at], page.offsets[at] = source, offset

    # -- snapshots -------------------------------------------------------------------------------

    def records_in_parts(self) -> DictRecords:
        return DictRecords(_PageIds(self._pages), self._records_of)

    def _records_of(self, job_ids: Iterable[int]) -> Iterator[DeadColumns]:
        letters = map(self.__getitem__, job_ids)
        for chunk in chunks_by_weight(letters, dead_letter_bytes):
            checkpoints = tuple([letter.checkpoint for letter in chunk if letter.checkpoint])
            yield replace(encode_dead_letters(chunk), checkpoints=checkpoints)

    def records(self) -> Iterator[object]:
        return iter(self.records_in_parts())

    def load(self, columns: DeadColumns) -> None:
        for job_id, letter in zip(columns.jobs.ids, decode_dead_letters(columns), strict=True):
            if job_id in self:
                raise ValueError("the snapshot has a dead letter twice")
            self.add(letter)
        for checkpoint in columns.checkpoints:
            if checkpoint.job_id not in self:
                raise ValueError("the snapshot has a checkpoint without its dead letter")
            self.attach(checkpoint)

    def check(self) -> None:
        for job_id, letter in self.items():
            job = letter.job
            assert job.id == job_id, f"dead letter {job_id}: wrong id"
            assert job.state == lifecycle.FAILED, f"job {job_id}: a dead letter in another state"
            assert job.timer is None, f"job {job_id}: dead with a timer"
        for queue, letters in self.by_queue.items():
            assert len(letters) == len([*self.ids_in(queue)]) > 0, f"{queue}: wrong dead letters"
        assert sum(map(len, self.by_queue.values())) == self.count == len({*self}), "wrong count"


def _without_small_groups(groups: Iterable[list[DeadJob]]) -> Iterator[list[DeadJob]]:
    """Take the letters of each spec, and join the small groups that have one queue and task."""
    by_lane = defaultdict[tuple[str, str], list[DeadJob]](list)
    for letters in groups:
        if len(letters) >= SHARED_SPEC_LETTERS_MIN:
            yield letters
        else:
            by_lane[letters[0].spec_row.lane] += letters
    yield from by_lane.values()


def packing_work(letters: Sequence[DeadJob]) -> int:
    """Return a measure, in bytes, of the work of moving these letters to disk."""
    return LETTER_WORK_BYTES * len(letters) + dead_letter_bytes(letters)
