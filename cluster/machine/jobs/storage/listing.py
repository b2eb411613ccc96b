"""Lists the live jobs that match a filter, newest first, without sorting the table.

A page from the middle probes ids directly. The first page, or a sparse one, scans the table until
the counts show that no more jobs can match. A row that does not match costs 50 ns, and a whole
block less. If a scan would block the event loop, `in_steps` gives the same result incrementally.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from heapq import merge
from itertools import islice, takewhile
from typing import TYPE_CHECKING

from cluster.machine.base.yielding_generators import at_once
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.storage.blocks import Block
from cluster.machine.jobs.storage.table import JobTable

if TYPE_CHECKING:
    from cluster.machine.jobs.storage.rows import Job, SpecRow
    from cluster.machine.state import State
    from cluster.machine.tables import Tables
    from cluster.machine.views import JobFilter

PROBES_MAX = 10_000
PORTION = 1_000
SCANNED_MAX = 10_000  # rows that may be scanned without yielding


class Kinds:
    """The specs of live jobs that match a filter. Every job may have its own spec, so `scan` scans
    them in chunks, and `latest` adds those that were created since."""

    def __init__(self, state: State, wanted: JobFilter) -> None:
        self._tables = state.tables
        self._wanted = wanted
        self._is_any = wanted.queues is None and not (
            wanted.queue or wanted.name or wanted.tag or wanted.tags
        )
        self._fitting: list[SpecRow] = []
        # The newest scanned specs by id(). Keeping them alive prevents the reuse of those ids.
        self._newest: dict[int, SpecRow] = {}

    def scan(self) -> Generator[None, None, None]:
        rows = [] if self._is_any else list(self._tables.specs.values())
        for start in range(0, len(rows), PORTION):
            self._add(rows[start : start + PORTION])
            yield
        self._newest = {id(row): row for row in rows[-PORTION:]}
        if rows:
            yield

    def _add(self, rows: list[SpecRow]) -> None:
        """Add the matching specs. This inlines `JobFilter.matches_spec`, because a call per spec is
        too slow."""
        wanted, tables = self._wanted, self._tables
        if wanted.queue:
            queue = tables.queues.get(wanted.queue)
            rows = [row for row in rows if row.queue is queue]
        if wanted.queues is not None:
            rows = [row for row in rows if wanted.queues.have(row.queue.name)]
        if wanted.name:
            task = tables.task_names.get(wanted.name)
            rows = [row for row in rows if row.task is task]
        if wanted.tag:
            rows = [row for row in rows if wanted.tag in row.spec.tags]
        if wanted.tags:
            rows = [row for row in rows if not wanted.tags.isdisjoint(row.spec.tags)]
        self._fitting += rows

    def latest(self, state: State) -> list[SpecRow] | None:
        """Return the matching specs, including new ones, or None if the filter matches every
        spec."""
        if self._is_any:
            return None
        if state.tables is not self._tables:  # a snapshot has replaced the state
            return Kinds(state, self._wanted).latest(state)
        specs, newest = self._tables.specs, self._newest
        newer = list(takewhile(lambda row: id(row) not in newest, reversed(specs.values())))
        if len(newer) == len(specs):  # no scanned spec is left as a marker, so start over
            self._fitting = []
        self._add(newer)
        newest.update({id(row): row for row in newer[:PORTION]})
        return self._fitting


def running(tables: Tables, spec_rows: list[SpecRow] | None) -> list[int]:
    """Return the ids of running jobs with these specs, or of all running jobs for None."""
    ids = [job_id for worker in tables.workers.values() for job_id in worker.running]
    if spec_rows is None:
        return ids
    rows, known = tables.jobs, {id(row) for row in spec_rows}
    return [job_id for job_id in ids if id(rows[job_id].spec_row) in known]


def job_ids(
    state: State,
    wanted: JobFilter,
    before_id: int,
    limit: int,
    kinds: Kinds | None = None,
    scan_limit: int | None = SCANNED_MAX,
) -> list[int] | None:
    """Return matching live job ids below `before_id` (0: no bound), newest first. Returns None if
    more than `scan_limit` rows would have to be scanned; use `job_ids_in_steps` then."""
    tables, states = state.tables, wanted.live_states()
    if not states:
        return []
    if wanted.notes is not None:
        if scan_limit is not None and len(tables.job_notes) > scan_limit:
            return None
        return at_once(job_ids_in_steps(state, wanted, before_id, limit, kinds))
    if scan_limit is not None and len(tables.jobs.unordered) > scan_limit:
        return None
    fitting = (kinds or Kinds(state, wanted)).latest(state)
    top = min(before_id or state.next_job_id, state.next_job_id)
    if states == {lifecycle.RUNNING}:
        if (
            scan_limit is not None
            and sum(len(row.running) for row in tables.workers.values()) > scan_limit
        ):
            return None
        ids = (i for i in sorted(running(tables, fitting), reverse=True) if i < top)
        return list(islice(ids, limit))
    listing = Listing(tables.jobs, fitting, states, scan_limit)
    found = list(islice(listing.below(top, state.next_job_id), limit))
    return None if listing.is_cut else found


def job_ids_in_steps(
    state: State, wanted: JobFilter, before_id: int, limit: int, kinds: Kinds | None
) -> Generator[None, None, list[int]]:
    """Find job ids like `job_ids`, but yield instead of giving up. Some may no longer match by the
    end."""
    fitting = (kinds or Kinds(state, wanted)).latest(
        state
    )  # kept alive here, because `Listing` refers to them by id()
    top = min(before_id or state.next_job_id, state.next_job_id)
    listing = Listing(state.tables.jobs, fitting, wanted.live_states())
    if wanted.notes is not None:
        return (yield from listing.among(state.tables.job_notes.fitting(wanted.notes, top), limit))
    return (yield from listing.in_steps(top, limit))


class Listing:
    """A scan of the job table for jobs in `states` whose spec is in `kinds` (None: any spec)."""

    def __init__(
        self,
        jobs: JobTable,
        spec_rows: list[SpecRow] | None,
        states: Collection[int],
        scan_limit: int | None = None,
    ) -> None:
        """Set up the search. `scan_limit` limits how many of the ordered rows are scanned. `is_cut`
        is set if there are more."""
        self.is_cut = False
        self._scan_limit = scan_limit
        self._jobs = jobs
        self._kinds = None if spec_rows is None else {id(row) for row in spec_rows}
        self._states = states
        # The numbers of jobs with these specs that remain to be found in rows and in blocks.
        self._remaining_in_rows, self._remaining_in_blocks = (
            len(jobs) - jobs.in_blocks,
            jobs.in_blocks,
        )
        if self._kinds is not None:
            blocks = jobs.blocks.values()
            self._remaining_in_blocks = sum(
                [block.live for block in blocks if id(block.spec_row) in self._kinds]
            )
            self._remaining_in_rows = (
                sum([row.jobs for row in spec_rows or ()]) - self._remaining_in_blocks
            )

    def below(self, top: int, next_id: int) -> Iterator[int]:
        """Iterate over the matching ids below `top`, in descending order."""
        apart = self._unordered(top)
        return merge(self._rows(top, next_id), apart, self._in_blocks(top), reverse=True)

    def _unordered(self, top: int) -> list[int]:
        kinds = self._kinds
        rows = [
            row
            for row in self._jobs.unordered.values()
            if (kinds is None or id(row.spec_row) in kinds) and row.id < top
        ]
        self._remaining_in_rows -= len(rows)
        return sorted([row.id for row in rows if row.state in self._states], reverse=True)

    def _rows(self, top: int, next_id: int) -> Iterator[int]:
        rows, kinds, states = self._jobs.rows, self._kinds, self._states
        for job_id in self._row_ids(top, next_id):
            if self._remaining_in_rows <= 0:
                return
            row = rows[job_id]
            if kinds is None or id(row.spec_row) in kinds:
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
        self.is_cut = self._scan_limit is not None and len(rows) > self._scan_limit

    def _in_blocks(self, top: int) -> Iterator[int]:
        blocks = self._jobs.blocks
        for first in blocks.irange(maximum=top, inclusive=(True, False), reverse=True):
            if self._remaining_in_blocks <= 0:
                return
            block = blocks[first]
            if self._kinds is None or id(block.spec_row) in self._kinds:
                self._remaining_in_blocks -= block.live
                if block.state in self._states:
                    yield from reversed([*takewhile(top.__gt__, block.ids())])

    def in_steps(self, top: int, limit: int) -> Generator[None, None, list[int]]:
        """Return the highest `limit` matching job ids below `top`, yielding to the event loop
        between chunks. Jobs may move from blocks to `unordered` during a yield, so blocks are
        scanned first."""
        are_all_in_blocks = self._remaining_in_rows <= 0
        found, least = list(islice(self._in_blocks(top), limit)), 0
        if are_all_in_blocks:
            return found
        yield
        apart = list(self._jobs.unordered)
        for start in range(0, len(apart), PORTION):
            found += self._fitting(i for i in apart[start : start + PORTION] if least <= i < top)
            if len(found) > 2 * limit + PORTION:
                found = sorted(found)[-limit:]
                least = found[0]
            yield
        rows, count = list(self._jobs.rows), 0
        for end in range(bisect_left(rows, top), 0, -PORTION):
            some = self._fitting(rows[max(end - PORTION, 0) : end])
            found += some
            count += len(some)
            if count >= limit:
                break
            yield
        return sorted(found, reverse=True)[:limit]

    def among(self, portions: Iterable[list[int]], limit: int) -> Generator[None, None, list[int]]:
        """Return the first `limit` matches among these chunks of ordered ids."""
        found: list[int] = []
        for ids in portions:
            found += self._fitting(ids, self._jobs.get)
            if len(found) >= limit:
                break
            yield
        return found[:limit]

    def _fitting(
        self, ids: Iterable[int], row_of: Callable[[int], Job | None] | None = None
    ) -> list[int]:
        """Return the matching ids. Jobs in blocks are found only with a `row_of` that covers
        blocks."""
        kinds, states, row_of = self._kinds, self._states, row_of or self._jobs.row
        return [
            row.id
            for row in map(row_of, ids)
            if row is not None
            and row.state in states
            and (kinds is None or id(row.spec_row) in kinds)
        ]


def still_fitting(state: State, ids: Iterable[int], wanted: JobFilter) -> list[int]:
    """Return the given ids whose jobs are live and match. Jobs in blocks are checked without
    rows."""
    jobs, found, like = state.tables.jobs, list[int](), range(0)
    fits = False  # the result for all ids in `like`
    for job_id in ids:
        if job_id not in like:
            job = jobs.find(job_id)
            like = job.around(job_id) if isinstance(job, Block) else range(0)
            fits = job is not None and _fits(job, wanted)
        if fits:
            found.append(job_id)
    return found


def _fits(job: Job | Block, wanted: JobFilter) -> bool:
    schedule_id = job.extra.schedule_id if job.extra is not None else ""
    return wanted.matches(job.state, job.spec_row.spec) and wanted.fits(job.created_ms, schedule_id)
