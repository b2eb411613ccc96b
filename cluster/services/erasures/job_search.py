"""The searches of an erasure. They cover the queues that the caller may see.

Jobs move from the state to the history, so each search reads the two in that order.
"""

import re
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping
from itertools import islice

from msgspec.structs import replace

from cluster.actors.alerts.watched_values import NOTIFY
from cluster.actors.history.cluster_reads import HistoryRead, queries_worth_reading, read_history
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.history.record_types import HistoryQuery, exceeds
from cluster.machine import views
from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates, Origins
from cluster.machine.stored.durable.rows import Question
from cluster.machine.stored.jobs.tables.notes import Search
from cluster.machine.stored.undo.tables import LIST_ONLY_KINDS
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.base.pagination import PAGE_BYTES_MAX
from cluster.services.jobs.lookup_and_listing import (
    dead_ids,
    find_job_on_any_node,
    finished_view,
    live_ids,
    matching_specs,
)

PAGE_JOBS = 500
QUERIES_AT_ONCE = 100
NEARBY_MS = 1_000  # Spans of time that are this close are searched together.
OUTCOME = re.compile(rb'"job":\{"id":"(\d{1,18})"')  # in the payload of a callback

Span = tuple[int, int]  # The first and the last millisecond.


async def job_or_none(node: NodeParts, job_id: int) -> JobView | None:
    try:
        return await find_job_on_any_node(node, job_id)
    except ProblemError as problem:
        if problem.code != "unknown_job":
            raise
        return None


async def search(
    node: NodeParts, in_state: JobFilter | None, in_history: Iterable[HistoryQuery]
) -> AsyncIterator[JobView]:
    """Yields the matching jobs, some of them twice. Raises HistoryError."""
    queues = PRINCIPAL.get().visible_queues
    slicer = TimeSlicer(node.clock)
    if in_state is not None:
        async for job_id in _ids_in_state(node, replace(in_state, queues=queues)):
            if (view := views.job(node.raft.state, job_id)) is not None:
                yield view
            await slicer.step()
    await node.raft.between_entries()
    visible = (replace(query, queues=queues) for query in in_history)
    async for query in _worth_reading(node, visible):
        read = HistoryRead("list", query=query, limit=PAGE_JOBS, bytes_max=PAGE_BYTES_MAX)
        while rows := (await read_history(node, read)).rows:
            for row in rows:
                yield views.job(node.raft.state, row.job_id) or finished_view(row)
                await slicer.step()
            if len(rows) < PAGE_JOBS and not exceeds(rows, PAGE_BYTES_MAX):
                break
            read = replace(read, before=rows[-1].job_id)


async def _worth_reading(
    node: NodeParts, queries: Iterator[HistoryQuery]
) -> AsyncIterator[HistoryQuery]:
    """Leaves out queries without a match. An erasure has one such query for most of its jobs."""
    while part := [*islice(queries, QUERIES_AT_ONCE)]:
        for query in await queries_worth_reading(node, part) if len(part) > 1 else part:
            yield query


async def _ids_in_state(node: NodeParts, wanted: JobFilter) -> AsyncIterator[int]:
    last_id = 0
    while ids := await dead_ids(node, wanted, last_id, PAGE_JOBS):
        for last_id in ids:
            yield last_id
    specs = await matching_specs(node, wanted)
    last_id = 0
    while ids := await live_ids(node, wanted, specs, last_id, PAGE_JOBS):
        for last_id in ids:
            yield last_id


def with_tags(node: NodeParts, tags: Collection[str]) -> AsyncIterator[JobView]:
    return search(node, *tagged(tags))


def tagged(tags: Collection[str]) -> tuple[JobFilter | None, Iterable[HistoryQuery]]:
    in_state = JobFilter(tags=frozenset(tags)) if tags else None
    return in_state, (HistoryQuery(tag=tag) for tag in tags)


def possible_children(
    run_times: Mapping[int, Span], end_times: Collection[int]
) -> tuple[JobFilter | None, Iterable[HistoryQuery]]:
    """Returns the search for the jobs that were created at one of `end_times`, as callbacks are,
    and for those whose keys begin with an id in `run_times`."""
    origins = Origins(frozenset(run_times), frozenset(end_times))
    spans = _merged([*run_times.values(), *((each, each) for each in end_times)])

    def between(first_ms: int, last_ms: int) -> KeysAndDates:
        return KeysAndDates(created=(first_ms, last_ms + 1), origins=origins)

    in_state = JobFilter(keys_and_dates=between(spans[0][0], spans[-1][1])) if spans else None
    return in_state, (HistoryQuery(keys_and_dates=between(*s)) for s in spans)


def skipped_at(node: NodeParts, times: Iterable[Span]) -> AsyncIterator[JobView]:
    spans = _merged(times)
    dates = (KeysAndDates(finished=(first, last + 1)) for first, last in spans)
    return search(node, None, (HistoryQuery("skipped", keys_and_dates=each) for each in dates))


async def notifications(node: NodeParts, question: Question) -> AsyncIterator[JobView]:
    """Yields the notifications of an ended question, which records only the last one."""
    if (last := await job_or_none(node, question.message)) is not None:
        yield last
    if question.notifications < 2:
        return
    dates = KeysAndDates(created=(question.asked_ms, question.ended_ms + 1))
    in_state = JobFilter(name=NOTIFY, keys_and_dates=dates)
    async for view in search(node, in_state, [HistoryQuery(name=NOTIFY, keys_and_dates=dates)]):
        if b'"question":%d}' % question.id in decrypt_payload(node, view.payload):
            yield view


def _merged(spans: Iterable[Span]) -> list[Span]:
    merged: list[Span] = []
    for first, last in sorted(spans):
        if merged and first <= merged[-1][1] + NEARBY_MS:
            merged[-1] = merged[-1][0], max(last, merged[-1][1])
        else:
            merged.append((first, last))
    return merged


async def in_undo_data(
    node: NodeParts, job_ids: Collection[int], wanted: Search | None
) -> AsyncIterator[JobView]:
    """Yields the jobs with these ids or notes that an undo could restore. After a short retention,
    nothing else has them."""
    slicer = TimeSlicer(node.clock)
    entries = node.raft.state.tables.undo_log.pages.values()
    for page in [page for pages in entries for page in pages.values()]:
        await slicer.step()
        if page.kind in (*LIST_ONLY_KINDS, "schedule"):
            continue
        image = page.before_image()
        notes = {job_id: needs.notes for job_id, needs in image.needs.items()}
        found = {each for each in image.letters.jobs.ids if each in job_ids}
        found |= {each for each, text in notes.items() if wanted and wanted.fits(text)}
        if not found:
            continue
        for letter in image.jobs():
            if letter.job.id in found and PRINCIPAL.get().sees(letter.job.spec_row.spec.queue):
                yield replace(views.dead_view(letter), notes=notes.get(letter.job.id, b""))
