"""Lists the live jobs that match a filter, newest first, without sorting the table.

A page from the middle probes ids directly. The first page, or a sparse one, scans the table until
the counts show that no more jobs can match. A row that does not match costs 50 ns, and a whole
block less. If a scan would block the event loop, `in_steps` gives the same result incrementally.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from heapq import merge
from itertools import islice, takewhile

from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.reducers.jobs.key_and_date_filter import ALWAYS, KeysAndDates
from cluster.machine.reducers.jobs.view_types import JobFilter
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import Job, SpecRow
from cluster.machine.stored.jobs.storage.table import JobTable
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys, SetRow
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.tables import Tables
from quorate.wire.parsing.encoded_attributes import is_created_by

PROBES_MAX = 10_000
PORTION = 1_000
SCANNED_MAX = 10_000  # rows that may be scanned without yielding


class MatchingSpecs:
    """The specs of live jobs that match a filter. Every job may have its own spec, so `scan` scans
    them in chunks, and `latest` adds those that were created since."""

    def __init__(self, state: State, job_filter: JobFilter) -> None:
        self._tables = state.tables
        self._filter = job_filter
        self._matches_all = job_filter.queues is None and not (
            job_filter.queue
            or job_filter.name
            or job_filter.tag
            or job_filter.tags
            or job_filter.created_by
        )
        self._matching: list[SpecRow] = []
        # The newest scanned specs by id(). Keeping them alive prevents the reuse of those ids.
        self._newest: dict[int, SpecRow] = {}

    def scan(self) -> Generator[None]:
        rows = [] if self._matches_all else list(self._tables.specs.values())
        for start in range(0, len(rows), PORTION):
            self._add(rows[start : start + PORTION])
            yield
        self._newest = {id(row): row for row in rows[-PORTION:]}
        if rows:
            yield

    def _add(self, rows: list[SpecRow]) -> None:
        """Add the matching specs. This inlines `JobFilter.matches_spec`, because a call per spec is
        too slow."""
        job_filter, tables = self._filter, self._tables
        if job_filter.queue:
            queue = tables.queues.get(job_filter.queue)
            rows = [row for row in rows if row.queue is queue]
        if job_filter.queues is not None:
            rows = [row for row in rows if job_filter.queues.includes(row.queue.name)]
        if job_filter.name:
            task = tables.task_names.get(job_filter.name)
            rows = [row for row in rows if row.task is task]
        if job_filter.tag:
            rows = [row for row in rows if job_filter.tag in row.spec.tags]
        if job_filter.tags:
            rows = [row for row in rows if not job_filter.tags.isdisjoint(row.spec.tags)]
        if job_filter.created_by:
            rows = [row for row in rows if is_created_by(row.spec.tags, job_filter.created_by)]
        self._matching += rows

    def latest(self, state: State) -> list[SpecRow] | None:
        """Return the matching specs, including new ones, or None if the filter matches every
        spec."""
        if self._matches_all:
            return None
        if state.tables is not self._tables:  # a snapshot has replaced the state
            return MatchingSpecs(state, self._filter).latest(state)
        specs, newest = self._tables.specs, self._newest
        newer = list(takewhile(lambda row: id(row) not in newest, reversed(specs.values())))
        if len(newer) == len(specs):  # no scanned spec is left as a marker, so start over
            self._matching = []
        self._add(newer)
        newest.update({id(row): row for row in newer[:PORTION]})
        return self._matching


def running_job_ids(tables: Tables, spec_rows: list[SpecRow] | None) -> list[int]:
    """Return the ids of running jobs with these specs, or of all running jobs for None."""
    ids = [job_id for worker in tables.workers.values() for job_id in worker.running]
    if spec_rows is None:
        return ids
    rows, spec_ids = tables.jobs, {id(row) for row in spec_rows}
    return [job_id for job_id in ids if id(rows[job_id].spec_row) in spec_ids]


def list_job_ids(
    state: State,
    job_filter: JobFilter,
    before_id: int,
    limit: int,
    matching_specs: MatchingSpecs | None = None,
    scan_limit: int | None = SCANNED_MAX,
) -> list[int] | None:
    """Return matching live job ids below `before_id` (0: no bound), newest first. Returns None if
    more than `scan_limit` rows would have to be scanned; use `job_ids_in_steps` then."""
    tables, states = state.tables, job_filter.live_states()
    if not states:
        return []
    if job_filter.notes is not None or job_filter.keys_and_dates is not None:
        scanned = tables.job_notes if job_filter.notes is not None else tables.jobs
        if scan_limit is not None and len(scanned) > scan_limit:
            return None
        return run_to_end(job_ids_in_steps(state, job_filter, before_id, limit, matching_specs))
    if scan_limit is not None and len(tables.jobs.unordered) > scan_limit:
        return None
    spec_rows = (matching_specs or MatchingSpecs(state, job_filter)).latest(state)
    top = min(before_id or state.next_job_id, state.next_job_id)
    if states == {lifecycle.RUNNING}:
        if (
            scan_limit is not None
            and sum(len(row.running) for row in tables.workers.values()) > scan_limit
        ):
            return None
        ids = (i for i in sorted(running_job_ids(tables, spec_rows), reverse=True) if i < top)
        return list(islice(ids, limit))
    listing = JobScan(tables.jobs, spec_rows, states, scan_limit)
    found = list(islice(listing.below(top, state.next_job_id), limit))
    return None if listing.is_truncated else found


def job_ids_in_steps(
    state: State,
    job_filter: JobFilter,
    before_id: int,
    limit: int,
    matching_specs: MatchingSpecs | None,
) -> Generator[None, None, list[int]]:
    """Find job ids like `list_job_ids`, but yield instead of giving up. Some may no longer match by
    the end."""
    spec_rows = (matching_specs or MatchingSpecs(state, job_filter)).latest(
        state
    )  # kept alive here, because `JobScan` refers to them by id()
    top = min(before_id or state.next_job_id, state.next_job_id)
    listing = JobScan(state.tables.jobs, spec_rows, job_filter.live_states())
    if (wanted := job_filter.keys_and_dates) is not None:
        if wanted.finished != ALWAYS:
            return []
        listing.accepts = lambda entry: has_keys_and_dates(state, wanted, entry)
        if wanted.limit_keys and job_filter.notes is None:
            chunks = _ids_with_key(state.tables.job_keys, *wanted.limit_keys[0], top)
            return (yield from listing.among(chunks, limit))
    if job_filter.notes is not None:
        return (
            yield from listing.among(
                state.tables.job_notes.matching_ids(job_filter.notes, top), limit
            )
        )
    return (yield from listing.in_steps(top, limit))


def _ids_with_key(table: JobKeys, name: str, value: str, top: int) -> Iterator[list[int]]:
    """Yield the ids below `top` of the jobs with this limit key, in descending order and in chunks
    that may be empty. The table may change between chunks."""
    usage = table.usage_of(LimitSubject("key", name, value))
    ids = [] if usage is None else sorted(table.jobs)  # fast, because they are almost sorted
    for end in range(bisect_left(ids, top), 0, -PORTION):
        yield [
            job_id
            for job_id in reversed(ids[max(end - PORTION, 0) : end])
            if (row := table.jobs.get(job_id)) is usage
            or (isinstance(row, SetRow) and usage in row.places)
        ]


def has_keys_and_dates(
    state: State, wanted: KeysAndDates, entry: Job | Block, finished_ms: int = 0
) -> bool:
    key = "" if entry.extra is None else entry.extra.unique_key
    return wanted.fits(entry.spec_row.spec.queue, key, entry.created_ms, finished_ms) and (
        not wanted.limit_keys or wanted.fits_keys(state.tables.job_keys.of(entry.id))
    )


class JobScan:
    """A scan of the job table for jobs in `states` whose spec is in `spec_rows` (None: any
    spec)."""

    def __init__(
        self,
        jobs: JobTable,
        spec_rows: list[SpecRow] | None,
        states: Collection[int],
        scan_limit: int | None = None,
    ) -> None:
        """Set up the search. `scan_limit` limits how many of the ordered rows are scanned.
        `is_truncated` is set if there are more."""
        self.is_truncated = False
        self.accepts: Callable[[Job | Block], bool] | None = None  # for `in_steps` and `among`
        self._scan_limit = scan_limit
        self._jobs = jobs
        self._spec_ids = None if spec_rows is None else {id(row) for row in spec_rows}
        self._states = states
        # The numbers of jobs with these specs that remain to be found in rows and in blocks.
        self._remaining_in_rows, self._remaining_in_blocks = (
            len(jobs) - jobs.in_blocks,
            jobs.in_blocks,
        )
        if self._spec_ids is not None:
            blocks = jobs.blocks.values()
            self._remaining_in_blocks = sum(
                [block.live for block in blocks if id(block.spec_row) in self._spec_ids]
            )
            self._remaining_in_rows = (
                sum([row.jobs for row in spec_rows or ()]) - self._remaining_in_blocks
            )

    def below(self, top: int, next_id: int) -> Iterator[int]:
        """Iterate over the matching ids below `top`, in descending order."""
        unordered_ids = self._unordered(top)
        return merge(self._rows(top, next_id), unordered_ids, self._in_blocks(top), reverse=True)

    def _unordered(self, top: int) -> list[int]:
        spec_ids = self._spec_ids
        rows = [
            row
            for row in self._jobs.unordered.values()
            if (spec_ids is None or id(row.spec_row) in spec_ids) and row.id < top
        ]
        self._remaining_in_rows -= len(rows)
        return sorted([row.id for row in rows if row.state in self._states], reverse=True)

    def _rows(self, top: int, next_id: int) -> Iterator[int]:
        rows, spec_ids, states = self._jobs.rows, self._spec_ids, self._states
        for job_id in self._row_ids(top, next_id):
            if self._remaining_in_rows <= 0:
                return
            row = rows[job_id]
            if spec_ids is None or id(row.spec_row) in spec_ids:
                self._remaining_in_rows -= 1
                if row.state in states:
                    yield job_id

    def _row_ids(self, top: int, next_id: int) -> Iterator[int]:
        rows = self._jobs.rows
        if top < next_id and len(rows) > PROBES_MAX:
            bottom = max(top - PROBES_MAX, 0)
            yield from (job_id for job_id in range(top - 1, bottom, -1) if job_id in rows)
            top = bottom + 1
        yield from (job_id for job_id in islice(reversed(rows), self._scan_limit) if job_id < top)
        self.is_truncated = self._scan_limit is not None and len(rows) > self._scan_limit

    def _in_blocks(self, top: int) -> Iterator[int]:
        blocks = self._jobs.blocks
        for first in blocks.irange(maximum=top, inclusive=(True, False), reverse=True):
            if self._remaining_in_blocks <= 0:
                return
            block = blocks[first]
            if self._spec_ids is None or id(block.spec_row) in self._spec_ids:
                self._remaining_in_blocks -= block.live
                if block.state in self._states and (self.accepts is None or self.accepts(block)):
                    yield from reversed([*takewhile(top.__gt__, block.ids())])

    def in_steps(self, top: int, limit: int) -> Generator[None, None, list[int]]:
        """Return the highest `limit` matching job ids below `top`, yielding to the event loop
        between chunks. Jobs may move from blocks to `unordered` during a yield, so blocks are
        scanned first."""
        are_all_in_blocks = self._remaining_in_rows <= 0
        found, lowest_id = list(islice(self._in_blocks(top), limit)), 0
        if are_all_in_blocks:
            return found
        yield
        unordered_ids = list(self._jobs.unordered)
        for start in range(0, len(unordered_ids), PORTION):
            found += self._matching_ids(
                i for i in unordered_ids[start : start + PORTION] if lowest_id <= i < top
            )
            if len(found) > 2 * limit + PORTION:
                found = sorted(found)[-limit:]
                lowest_id = found[0]
            yield
        rows, count = list(self._jobs.rows), 0
        for end in range(bisect_left(rows, top), 0, -PORTION):
            matches = self._matching_ids(rows[max(end - PORTION, 0) : end])
            found += matches
            count += len(matches)
            if count >= limit:
                break
            yield
        return sorted(found, reverse=True)[:limit]

    def among(self, chunks: Iterable[list[int]], limit: int) -> Generator[None, None, list[int]]:
        """Return the first `limit` matches among these chunks of ordered ids."""
        found: list[int] = []
        for ids in chunks:
            found += self._matching_ids(ids, self._jobs.get)
            if len(found) >= limit:
                break
            yield
        return found[:limit]

    def _matching_ids(
        self, ids: Iterable[int], row_of: Callable[[int], Job | None] | None = None
    ) -> list[int]:
        """Return the matching ids. Jobs in blocks are found only with a `row_of` that covers
        blocks."""
        spec_ids, states, row_of = self._spec_ids, self._states, row_of or self._jobs.row
        return [
            row.id
            for row in map(row_of, ids)
            if row is not None
            and row.state in states
            and (spec_ids is None or id(row.spec_row) in spec_ids)
            and (self.accepts is None or self.accepts(row))
        ]


def still_matching(state: State, ids: Iterable[int], job_filter: JobFilter) -> list[int]:
    """Return the given ids whose jobs are live and match. Jobs in blocks are checked without
    rows."""
    jobs, found, similar_ids = state.tables.jobs, list[int](), range(0)
    matches = False  # the result for all ids in `similar_ids`
    for job_id in ids:
        if job_id not in similar_ids:
            job = jobs.find(job_id)
            similar_ids = job.around(job_id) if isinstance(job, Block) else range(0)
            matches = job is not None and _matches(job, job_filter)
        if matches:
            found.append(job_id)
    return found


def _matches(job: Job | Block, job_filter: JobFilter) -> bool:
    schedule_id = job.extra.schedule_id if job.extra is not None else ""
    return job_filter.matches(job.state, job.spec_row.spec) and job_filter.fits(
        job.created_ms, schedule_id
    )
