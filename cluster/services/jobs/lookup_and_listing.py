"""Finds and lists jobs: live ones in the replicated state, finished ones in this node's history.

A retried dead letter is in both places: live in the state and failed in the history. The state
takes precedence.

A range of times includes its start and excludes its end. A search by unique key also finds jobs
whose key has expired. With a task name too, it finds the job that holds the key, and the earlier
jobs only if no job does.
"""

from collections.abc import Sequence
from datetime import datetime
from itertools import chain

import msgspec
from msgspec.structs import replace

from cluster.actors.history.cluster_reads import (
    HistoryRead,
    read_history,
)
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.history import FinishedJob
from cluster.history.background_writer import IDS_PER_READ
from cluster.history.job_rows_to_records import decode_needs, job_cost
from cluster.history.record_types import HistoryQuery, exceeds
from cluster.machine import views
from cluster.machine.reducers.jobs.key_and_date_filter import END_MS, KeysAndDates
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.attempt_cost import Use
from cluster.machine.stored.jobs.rows import Attempt, JobSpec
from cluster.machine.views import JobFilter, JobView, MatchingSpecs
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import restrict_to_visible
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import (
    NotInLocalHistoryError,
    ProblemError,
)
from cluster.services.base.job_ids import ID_DIGITS_MAX, unknown_job
from cluster.services.base.pagination import PAGE_BYTES_MAX, make_cursor, parse_cursor
from cluster.services.base.parameters import JobsQuery
from cluster.services.jobs.description_and_metadata import build_notes_search
from cluster.services.jobs.rendering import render_job
from quorate.wire import decoders
from quorate.wire import jobs as wire
from quorate.wire.bulk_operations import JobFilterRequest
from quorate.wire.public_ids import cipher_of
lazy from quorate.wire.frames.from_worker import AttemptUsage

LIVE_STATUSES = ("", "pending", "running")
DEAD_STATUSES = ("", "failed")
FINISHED_STATUSES = ("", "completed", "failed", "cancelled", "skipped")
# How long a read of a job waits for the commit of its deferred success.
DEFERRED_COMMIT_S = 0.1

STATE_OF = {name: state for state, name in lifecycle.STATUS.items() if name not in LIVE_STATUSES}

_decode_spec = decoders.msgpack_decoder(JobSpec).decode


def finished_view(row: FinishedJob) -> JobView:
    """Converts a history row to the `JobView` type that live jobs use."""
    view = JobView(
        id=row.job_id,
        spec=_decode_spec(row.spec),
        payload=row.payload,
        state=STATE_OF[row.status],
        created_ms=row.created_ms,
        run_at_ms=row.run_at_ms,
        attempt=row.attempt,
        failures=row.failures,
        worker_id=row.worker_id,
        started_ms=row.started_ms,
        finished_ms=row.finished_ms,
        error_type=row.error_type,
        error_message=row.error_message,
        output=row.output,
        log=row.log,
        unique_key=row.unique_key,
        schedule_id=row.schedule_id,
        nominal_ms=row.nominal_ms,
        expires_at_ms=row.expires_at_ms,
        deadline_ms=row.deadline_ms,
        attempts=[
            Attempt(
                number=a.attempt,
                worker_id=a.worker_id,
                started_ms=a.started_ms,
                ended_ms=a.ended_ms,
                outcome=a.outcome,
                error_type=a.error_type,
                error_message=a.error_message,
                log=a.log,
            )
            for a in row.attempts
        ],
    )
    needs = decode_needs(row.needs)
    if needs is not None:
        view.locks = needs.locks
        if needs.keys is not None:
            view.keys, view.wants = needs.keys.keys, needs.keys.wants
    view.notes, view.spent, view.uses = row.notes, job_cost(row), row.uses
    view.output_types = row.output_types
    return view


def parse_worker_id(text: str) -> int:
    """Parses a worker id such as `w7` into its number. Raises unknown_worker."""
    digits = text[1:]
    is_well_formed = text.startswith("w") and digits.isascii() and digits.isdigit()
    if not is_well_formed or len(digits) > ID_DIGITS_MAX:
        raise ProblemError("unknown_worker", f"no worker has the id {text:.40}")
    return int(digits)


async def find_job(node: NodeParts, job_id: int) -> JobView:
    """Finds a job in the state or the history. Raises unknown_job, also if the caller may not see
    the job's queue."""
    view = await find_job_in_any_queue(node, job_id)
    if not PRINCIPAL.get().sees(view.spec.queue):
        raise unknown_job(job_id)
    return view


class JobFinder:
    """Calls `find_job` for a list of ids, but reads many jobs from the history at a time."""

    def __init__(self, node: NodeParts, job_ids: Sequence[int]) -> None:
        self._node = node
        self._job_ids = job_ids
        self._position = 0
        self._rows: dict[int, FinishedJob] = {}

    async def find_next(self) -> JobView:
        """Returns the job with the next id, or raises as `find_job` does."""
        node = self._node
        position = self._position
        self._position += 1
        if position % IDS_PER_READ == 0:
            await node.raft.between_entries()
            state = node.raft.state
            part = self._job_ids[position : position + IDS_PER_READ]
            ended = [each for each in part if views.is_history_only(state, each)]
            issued = [each for each in ended if views.was_issued(state, each)]
            self._rows = await node.history.lookup_many(issued)
        job_id = self._job_ids[position]
        row = node.history.visible(self._rows.get(job_id))
        if row is None or not PRINCIPAL.get().sees(row.queue):
            return await find_job(node, job_id)
        return finished_view(row)


async def find_job_on_any_node(node: NodeParts, job_id: int) -> JobView:
    """Like `find_job`, for a request that needs the job to go on, and so cannot be answered by a
    peer as a whole. Raises HistoryError if a member that may have the job does not answer."""
    try:
        return await find_job(node, job_id)
    except NotInLocalHistoryError:
        for row in (await read_history(node, HistoryRead("job", job_id))).rows:
            if PRINCIPAL.get().sees(row.queue):
                return finished_view(row)
        raise


async def require_visible(node: NodeParts, job_id: int) -> None:
    """Raises unknown_job if the caller's API key is limited to queues other than the job's."""
    if PRINCIPAL.get().queues:
        await find_job(node, job_id)


async def find_job_in_any_queue(node: NodeParts, job_id: int) -> JobView:
    """Like `find_job`, but checks no permissions."""
    if node.registry.completions.defers_job(job_id):
        await node.waiters.finished(job_id, DEFERRED_COMMIT_S)
    view = views.job(node.raft.state, job_id)
    if view is not None:
        return view
    await node.raft.between_entries()
    finished = node.history.get(job_id)
    is_known = views.was_issued(node.raft.state, job_id)
    if finished is None and is_known:
        finished = await node.history.lookup(job_id)
        # The job may have been retried during the disk read.
        view = views.job(node.raft.state, job_id)
        if view is not None:
            return view
    if finished is None:
        raise unknown_job(job_id, is_known=is_known, is_complete=node.history.is_complete)
    return finished_view(finished)


def find_in_memory(node: NodeParts, job_id: int) -> JobView | None:
    """Returns the job if it can be found without waiting. The caller must check permissions."""
    view = views.job(node.raft.state, job_id)
    if view is not None or not node.raft.is_between_entries:
        return view
    finished = node.history.get(job_id)
    return None if finished is None else finished_view(finished)


async def find_and_describe_job(node: NodeParts, job_id: int) -> wire.JobView:
    """Returns the API representation of a job. Raises unknown_job."""
    return describe_job(node, await find_job(node, job_id))


def describe_job(node: NodeParts, view: JobView) -> wire.JobView:
    live = node.live
    if view.state == lifecycle.RUNNING:
        session = node.registry.sessions.get(view.worker_id)
        if session is not None and session.job_usage:
            view = _with_live_usage(view, session.job_usage.get(view.id))
    return render_job(view, live.progress(view.id), live.ends_ms(view.id))


def _with_live_usage(view: JobView, usage: AttemptUsage | None) -> JobView:
    if usage is None or usage.attempt != view.attempt:
        return view
    earlier = [use for use in view.uses if use.attempt != view.attempt]
    return replace(view, uses=(*earlier, Use(view.attempt, usage.cpu_us, usage.memory_bytes)))


def public_id_of(node: NodeParts, job_id: int) -> str | None:
    """Returns a job's public id, or None until the leader has stored the secret for them."""
    secret = node.raft.state.public_id_secret
    public_job = node.raft.state.tables.callers.public_jobs.get(job_id, job_id)
    return cipher_of(secret).get(public_job) if secret else None


def cut_to_preview(node: NodeParts, found: Sequence[JobView], bytes_max: int) -> None:
    """Truncates the jobs' payloads and outputs to `bytes_max` for a list. 0 leaves them whole."""
    for view in found if bytes_max else ():
        view.payload = truncated_text(node, view.payload, bytes_max)
        if view.output is not None:
            view.output = truncated_text(node, view.output, bytes_max)
            view.output_types = ""


def truncated_text(node: NodeParts, text: bytes, bytes_max: int) -> bytes:
    if len(text) <= bytes_max:
        return text
    text = decrypt_payload(node, text)
    if len(text) <= bytes_max:
        return text
    return msgspec.json.encode(text[:bytes_max].decode(errors="ignore") + " ...")


def count_fitting_page(found: Sequence[JobView]) -> int:
    """Returns how many of these jobs fit in one page by size, and at least one. Without this limit,
    a page of large payloads could copy hundreds of MiB for each client."""
    size = 0
    for count, view in enumerate(found):
        size += len(view.payload) + len(view.output or b"")
        if size > PAGE_BYTES_MAX and count:
            return count
    return len(found)


def view_bytes(view: JobView) -> int:
    """Returns the size of a job's payload, output, logs and errors."""
    size = len(view.payload) + len(view.output or b"") + len(view.log) + len(view.error_message)
    return size + sum(len(each.log) + len(each.error_message) for each in view.attempts or ())


class PageBuilder:
    """Collects jobs until they reach `limit` or exceed PAGE_BYTES_MAX, so that a list reads no more
    payloads than it can return. `preview` is as in `cut_to_preview`."""

    def __init__(self, node: NodeParts, limit: int, preview: int = 0) -> None:
        self.jobs: list[JobView] = []
        self.room = limit  # in jobs; 0 if the page is full
        self._node = node
        self._preview = preview
        self._size = 0

    def add(self, view: JobView) -> None:
        cut_to_preview(self._node, [view], self._preview)
        self.jobs.append(view)
        self._size += view_bytes(view)
        self.room = 0 if self._size > PAGE_BYTES_MAX else self.room - 1


def encode_cursor(before_id: int) -> str:
    return make_cursor(b"i%d" % before_id)


def decode_cursor(cursor: str) -> int:
    """Returns the id below which the next page starts, or 0 for the first page."""
    return parse_cursor(cursor, b"i", int) if cursor else 0


def build_job_filter(request: JobFilterRequest, now_ms: int) -> JobFilter:
    age_s, before_ms = request.older_than_seconds, 0
    if age_s is not None:
        before_ms = max(now_ms - round(age_s * 1000) + 1, 1)
    return JobFilter(
        status=request.status or "",
        queue=with_tenant(request.queue or ""),
        name=request.name or "",
        tag=request.tag or "",
        schedule_id=with_tenant(request.schedule_id or ""),
        created_before_ms=before_ms,
        notes=build_notes_search(request.metadata, request.description),
    )


def build_keys_and_dates(query: JobsQuery) -> KeysAndDates | None:
    """Returns the query's criteria on keys and dates, or None. Raises ProblemError."""
    pairs = [text.split("=" if "=" in text else ":", 1) for text in query.limit_key]
    if not all(len(pair) == 2 and pair[0] for pair in pairs):
        message = "write a limit key as name=value, such as customer=42"
        raise ProblemError("validation", message, pointer="/limit_key")

    def bound_ms(time: datetime | None, default: int) -> int:
        return default if time is None else max(round(time.timestamp() * 1000), 1)

    wanted = KeysAndDates(
        query.unique_key,
        tuple((with_tenant(name), value) for name, value in pairs),
        (bound_ms(query.created_after, 0), bound_ms(query.created_before, END_MS)),
        (bound_ms(query.finished_after, 0), bound_ms(query.finished_before, END_MS)),
    )
    return None if wanted == KeysAndDates() else wanted


async def matching_specs(node: NodeParts, job_filter: JobFilter) -> MatchingSpecs:
    """Finds the specs of live jobs that match the filter, for `views.jobs`, in time slices."""
    kinds = MatchingSpecs(node.raft.state, job_filter)
    await TimeSlicer(node.clock).run(kinds.scan())
    return kinds


async def list_jobs_page(
    node: NodeParts, job_filter: JobFilter, before_id: int, limit: int, preview: int = 0
) -> tuple[list[JobView], int]:
    """Returns up to `limit` jobs with ids below `before_id` (0: all), newest first, and the
    `before_id` of the next page (0 if there is none). A page of large jobs is shorter."""
    job_filter = restrict_to_visible(job_filter)
    kinds = await matching_specs(node, job_filter)
    page = PageBuilder(node, limit, preview)
    while True:
        before_id = await _merge_page(node, job_filter, kinds, before_id, page)
        if not before_id or not page.room:
            return page.jobs, before_id


async def dead_ids(node: NodeParts, job_filter: JobFilter, before_id: int, limit: int) -> list[int]:
    """Returns the ids of the next matching dead letters, newest first. It lets other tasks run,
    because it may scan 100,000 dead letters without a match."""
    found, slicer = list[int](), TimeSlicer(node.clock)
    is_plain = not (job_filter.schedule_id or job_filter.created_before_ms)

    def fits(job_id: int) -> bool:
        view = views.job(node.raft.state, job_id)
        return view is not None and job_filter.fits(view.created_ms, view.schedule_id)

    for part in views.scan_dead_letters(node.raft.state, job_filter, before_id):
        ids = [each.id for each in part]
        if (wanted := job_filter.keys_and_dates) is not None:
            ids = views.dead_with_keys_and_dates(node.raft.state, ids, wanted)
        found += ids if is_plain else filter(fits, ids)
        if len(found) >= limit:
            break
        await slicer.step()
    return found[:limit]


async def live_ids(
    node: NodeParts, job_filter: JobFilter, kinds: MatchingSpecs, before_id: int, limit: int
) -> list[int]:
    """Returns the ids of the next matching live jobs. A long scan lets other tasks run, so some of
    the jobs may no longer match when it returns."""
    arguments = node.raft.state, job_filter, before_id, limit, kinds
    found = views.list_job_ids(*arguments)
    if found is None:
        found = await TimeSlicer(node.clock).run(views.job_ids_in_steps(*arguments))
    return found


async def _merge_page(
    node: NodeParts,
    job_filter: JobFilter,
    kinds: MatchingSpecs,
    before_id: int,
    page: PageBuilder,
) -> int:
    """Reads one page from each source (dead letters, live jobs, history), merges them into `page`,
    and returns the `before_id` to continue with (0 at the end).

    A source that filled its page may have more below its last id, so the result is complete only
    from that id up. Jobs move from dead letters to live jobs to the history. The sources are read
    in that order, and jobs that ended meanwhile are looked up, so no job is missed.
    """
    state, status, limit = node.raft.state, job_filter.status, page.room
    floor = 0
    ids_by_source, finished = list[list[int]](), dict[int, JobView | None]()
    # Clients poll for the holder of a task's key. If the key is free, the backlog is not scanned.
    wanted = job_filter.keys_and_dates
    scans_state = not (job_filter.name and wanted is not None and wanted.unique_key)
    if status in DEAD_STATUSES and (scans_state or status):
        ids_by_source.append(await dead_ids(node, job_filter, before_id, limit + 1))
    if status in LIVE_STATUSES and (scans_state or status):
        ids_by_source.append(await live_ids(node, job_filter, kinds, before_id, limit + 1))
    if status in FINISHED_STATUSES:
        finished, floor = await _list_history(node, job_filter, before_id, limit + 1)
        ids_by_source.append([*finished])
        while ended := [
            i
            for i in chain(*ids_by_source)
            if i not in finished and views.is_history_only(state, i)
        ]:
            await node.raft.between_entries()
            for job_id in ended:
                row = await node.history.lookup(job_id)
                finished[job_id] = None if row is None else finished_view(row)
    # There is no await from here on, so the page shows one consistent state.
    floor = max([floor, *(ids[-1] for ids in ids_by_source if len(ids) > limit)])
    for job_id in sorted({*chain(*ids_by_source)}, reverse=True):
        if job_id < floor:
            break
        # The state takes precedence, because the job may have been retried.
        view = views.views_by_id(state, [job_id], job_filter).get(job_id, finished.get(job_id))
        if view is None:
            continue
        if not page.room:
            return page.jobs[-1].id
        page.add(view)
    return floor


async def _list_history(
    node: NodeParts, job_filter: JobFilter, before_id: int, limit: int
) -> tuple[dict[int, JobView | None], int]:
    """Returns finished jobs by id, and the last id if their size has ended the list, or else 0."""
    await node.raft.between_entries()
    query = HistoryQuery(
        status=job_filter.status or None,
        queue=job_filter.queue or None,
        name=job_filter.name or None,
        tag=job_filter.tag or None,
        queues=job_filter.queues,
        notes=job_filter.notes,
        keys_and_dates=job_filter.keys_and_dates,
        created_by=job_filter.created_by or None,
    )
    read = HistoryRead("list", query=query, before=before_id, limit=limit, bytes_max=PAGE_BYTES_MAX)
    rows = (await read_history(node, read)).rows
    floor = rows[-1].job_id if exceeds(rows, PAGE_BYTES_MAX) else 0
    found: dict[int, JobView | None] = {row.job_id: finished_view(row) for row in rows}
    return found, floor
