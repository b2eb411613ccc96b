"""Finds in the history the child jobs of each schedule's recent runs.

Jobs do not record their parent. A job counts as a child if the run called it or if its key starts
with the run's id. Ids increase over time, so children are in the chunks just after the run.
"""

import re
import time
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import islice, pairwise
from typing import NamedTuple

from msgspec import Struct

from cluster.history import schedule_runs
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.record_types import FinishedJob
from cluster.history.sqlite_store import HistoryDatabase
from cluster.insight.forecast.arrival_prediction import Lane
from cluster.machine.state import State
from quorate.wire.parsing.encoded_attributes import (
    SCOPE_SEPARATOR,
    caller_in,
    step_in,
)

READ_S = 0.3  # CPU time for all schedules together; this thread competes with the event loop
RUNS_PER_SCHEDULE = 2  # completed runs read per schedule
SCANNED_MAX = 50  # recent runs searched to find them
LIVE_MAX = 1_000  # runs that are under way
SCAN_AFTER_RUN_MS = 10_000  # minimum time scanned after a run, to recognise unrelated jobs
CONCURRENT_ID_DISTANCE = 1 << BAND_BITS  # id distance within which other runs count as concurrent
NO_END = 1 << 62


# A key from a caller that is restricted to some queues is stored with a prefix.
_PARENT_ID_PATTERN = re.compile(
    rf"(?:[^{SCOPE_SEPARATOR}]*{SCOPE_SEPARATOR})?([0-9]{{1,18}})(?![^\W_])"
)


class ChildRelation(NamedTuple):
    """Describes how a group of finished jobs is related to a schedule's run, to find its children.

    `is_own`: their key or caller ties them to the run. `workflow`: their workflow's
    id, whose parent only the state knows. `has_later_parent`: their parent is a later job, which
    may itself be a child of the run.
    """

    lane: Lane
    is_own: bool = False
    is_called: bool = False
    workflow: int = 0
    step: str = ""
    has_later_parent: bool = False


class ChildJobStats(Struct):
    """Timing statistics for a group of possible child jobs of a schedule's run. `busy_ms` is their
    total run time, and `open_ms` their total time from due to finished."""

    jobs: int = 0
    first_due_ms: int = NO_END
    last_due_ms: int = 0
    first_end_ms: int = NO_END
    last_end_ms: int = 0
    busy_ms: int = 0
    open_ms: int = 0

    def add(self, other: ChildJobStats) -> None:
        self.jobs += other.jobs
        self.first_due_ms = min(self.first_due_ms, other.first_due_ms)
        self.last_due_ms = max(self.last_due_ms, other.last_due_ms)
        self.first_end_ms = min(self.first_end_ms, other.first_end_ms)
        self.last_end_ms = max(self.last_end_ms, other.last_end_ms)
        self.busy_ms += other.busy_ms
        self.open_ms += other.open_ms


class RunTrace(NamedTuple):
    """A run of a schedule and the finished jobs submitted after it. `concurrent_runs` are the ids
    of concurrent runs."""

    job_id: int
    start_ms: int
    end_ms: int
    children: dict[ChildRelation, ChildJobStats]
    concurrent_runs: frozenset[int]


class RunTraces(NamedTuple):
    """The possible child jobs of each schedule's last completed runs (`ended`, newest first) and of
    its current run (`live`), as read from the history. The search ran out of time for the schedules
    in `unread` and for all from `unread_from` on."""

    ended: Mapping[str, Sequence[RunTrace]] = {}
    live: Mapping[str, RunTrace] = {}
    unread: frozenset[str] = frozenset()
    unread_from: str | None = None

    def is_unread(self, name: str) -> bool:
        return name in self.unread or (self.unread_from is not None and name >= self.unread_from)


def parent_id_of(key: str) -> int:
    """Returns the parent job id that a job's unique key starts with, or 0. Workers use the same
    rule."""
    match = _PARENT_ID_PATTERN.match(key)
    return int(match[1]) if match else 0


def live_runs(state: State) -> dict[str, int]:
    """Returns the latest job id of each schedule with live runs. Fast enough for the event loop."""
    schedules, names = state.tables.schedules, islice(state.tables.runs, LIVE_MAX)
    return {name: schedules[name].last_job_id for name in names if name in schedules}


def read_traces(store: HistoryDatabase, live: Mapping[str, int]) -> RunTraces:
    """Reads the possible child jobs of each schedule's recent runs, in a history thread. Each
    schedule gets at most half of the remaining time."""
    deadline_s, ended, live_traces = (
        time.thread_time() + READ_S,
        dict[str, list[RunTrace]](),
        dict[str, RunTrace](),
    )
    unread, name = set[str](), ""
    with store.read_transaction():
        while name := schedule_runs.next_schedule(store.db, name):
            if (now_s := time.thread_time()) > deadline_s:
                break
            schedule_deadline_s, traces = (now_s + deadline_s) / 2, list[RunTrace]()
            try:
                for run in islice(_completed_runs(store, name), RUNS_PER_SCHEDULE):
                    start_ms = run.attempts[0].started_ms if run.attempts else run.started_ms
                    times = start_ms or run.started_ms, run.finished_ms
                    traces.append(_trace(store, run.job_id, *times, schedule_deadline_s))
            except TimeoutError:
                if not traces:
                    unread.add(name)
            ended[name] = traces
            if traces and traces[0].children and name in live:
                with suppress(TimeoutError):  # without it, live jobs show the run's progress
                    live_traces[name] = _trace(store, live[name], 0, NO_END, schedule_deadline_s)
    return RunTraces(ended, live_traces, frozenset(unread), name or None)


def _completed_runs(store: HistoryDatabase, name: str) -> Iterator[FinishedJob]:
    for job_id in schedule_runs.run_ids(store.db, name, None, NO_END, SCANNED_MAX):
        run = store.find(job_id)
        if run is not None and run.status == "completed":
            yield run


def _trace(
    store: HistoryDatabase, job_id: int, start_ms: int, end_ms: int, deadline_s: float
) -> RunTrace:
    """Collects the jobs submitted after a run. Raises TimeoutError at thread CPU time
    `deadline_s`."""
    nearby_runs = frozenset(
        schedule_runs.run_ids_between(
            store.db, job_id - CONCURRENT_ID_DISTANCE, job_id + CONCURRENT_ID_DISTANCE
        )
    )
    trace = RunTrace(job_id, start_ms, end_ms, {}, nearby_runs - {job_id})
    cutoff_ms = end_ms + max(SCAN_AFTER_RUN_MS, (end_ms - start_ms) // 2)
    sql = "SELECT id FROM chunk WHERE band >= ? AND last_id > ? ORDER BY band, first_id"
    with closing(store.db.execute(sql, (job_id >> BAND_BITS, job_id))) as chunks:
        for (chunk_id,) in chunks:
            if time.thread_time() > deadline_s:
                raise TimeoutError
            chunk = store.chunk(chunk_id)
            if chunk.ids and chunk.column("created_ms")[0] > cutoff_ms:
                break
            _add_chunk(trace, chunk, cutoff_ms)
    return trace


def _add_chunk(trace: RunTrace, chunk: Chunk, cutoff_ms: int) -> None:
    """Adds the jobs of a history chunk that were submitted after a run to the statistics of its
    possible children. Consecutive similar jobs are handled together for speed."""
    fields = ("queue", "name", "tags", "schedule_id", "status")
    queues, tasks, tags, schedules, statuses = map(chunk.column, fields)
    first, end = (
        bisect_right(chunk.ids, trace.job_id),
        bisect_right(chunk.column("created_ms"), cutoff_ms),
    )
    if first >= end:
        return
    keys, due, started, ended = map(
        chunk.column, ("unique_key", "run_at_ms", "started_ms", "finished_ms")
    )
    edges = [first, *(each for each in chunk.run_ends(fields) if first < each < end), end]
    for start, stop in pairwise(edges):
        if schedules[start] or statuses[start] in ("cancelled", "skipped"):
            continue
        has_one_parent = parent_id_of(keys[start]) == parent_id_of(keys[stop - 1])
        for low, high in [(start, stop)] if has_one_parent else pairwise(range(start, stop + 1)):
            origin = _origin(trace, (queues[low], tasks[low]), tags[low], keys[low])
            if origin is not None:
                dues, ends = due[low:high], ended[low:high]
                child_stats = ChildJobStats(
                    jobs=high - low,
                    first_due_ms=min(dues),
                    last_due_ms=max(dues),
                    first_end_ms=min(ends),
                    last_end_ms=max(ends),
                    busy_ms=sum(ends) - sum(started[low:high]),
                    open_ms=sum(ends) - sum(dues),
                )
                trace.children.setdefault(origin, ChildJobStats()).add(child_stats)


def _origin(trace: RunTrace, lane: Lane, tags: Sequence[str], key: str) -> ChildRelation | None:
    """Determines from their key and tags how jobs are related to a schedule's run. Returns None if
    they belong to another run."""
    parent_id, is_called = parent_id_of(key), False
    for tag in tags:
        if step := step_in(tag):
            return ChildRelation(lane, workflow=step[0], step=step[1])
        if caller := caller_in(tag):
            parent_id, is_called = caller, True
    if parent_id == trace.job_id:
        return ChildRelation(lane, True, is_called)
    return (
        None
        if parent_id in trace.concurrent_runs
        else ChildRelation(lane, has_later_parent=parent_id > trace.job_id)
    )
