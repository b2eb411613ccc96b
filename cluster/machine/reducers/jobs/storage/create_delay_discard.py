"""Creates, delays, wakes and discards jobs in whatever form they are stored."""

from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import pairwise, repeat

from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.finishing import release_worker
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage import blocks, slices
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import Job, JobExtra
from cluster.machine.stored.jobs.storage.table import JobEntry
from cluster.machine.stored.time.replicated_timers import BLOCK_DUE, DEADLINE, DUE, EXPIRE

WAKE = lifecycle.transitions("due")


def create(state: State, template: Job, payloads: list[bytes], effects: Effects) -> list[JobEntry]:
    """Store new jobs that equal `template` except for id and payload, and return their entries.
    They go into blocks of bounded size. A remainder, or jobs with large payloads, become rows."""
    jobs, spec_row, entries = state.tables.jobs, template.spec_row, list[JobEntry]()
    shared, lengths = (
        (template.state, template.created_ms, template.run_at_ms),
        [*map(len, payloads)],
    )
    for start, end in pairwise(blocks.block_boundaries(lengths)):
        ids, chunk = range(template.id + start, template.id + end), payloads[start:end]
        if len(ids) >= blocks.BLOCK_JOBS_MIN:
            if state.uses_fast_paths:
                ends = slices.offsets_of(lengths[start:end])
                block = Block(ids[0], spec_row, b"".join(chunk), ends, *shared, len(ids), len(ids))
                jobs.add_block(block)
                entries.append(block)
                continue
            if template.state == lifecycle.READY:
                index = len(effects.jobs_ready) + len(entries)
                state.ready_in_bulk.update(range(index, index + len(ids)))
        rows = [
            Job(job_id, spec_row, payload, *shared) for job_id, payload in enumerate(chunk, ids[0])
        ]
        jobs.add_all(ids, rows)
        entries += rows
    return entries


def create_rows(
    state: State, template: Job, payloads: list[bytes], extras: Iterable[JobExtra | None]
) -> list[Job]:
    """Store new jobs as rows that equal `template` except for id, payload and `extra`."""
    ids = [*range(template.id, template.id + len(payloads))]  # The rows and the table share them.
    rows = slices.rows_from_template(template, ids, payloads, template.state, repeat(0), extras)
    state.tables.jobs.add_all(ids, rows)
    return rows


def payloads_in_parts(payloads: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Split payloads where `create` would, without reading far ahead. Creating each part by itself
    therefore gives the same results as creating all at once."""
    part, size = list[bytes](), 0
    for payload in payloads:
        size += len(payload)
        if part and (size > blocks.BLOCK_BYTES_MAX or len(part) == blocks.BLOCK_JOBS_MAX):
            yield part
            part, size = [], len(payload)
        part.append(payload)
    if part:
        yield part


def ready_individually(state: State, effects: Effects, start: int) -> list[int]:
    """Return the new jobs in `effects.jobs_ready[start:]` that were not created in bulk.

    The results of commands depend on the answer, so it must be the same without blocks. `create`
    therefore records the positions of rows that would have been a block in `ready_in_bulk`."""
    return [
        entry.id
        for index, entry in enumerate(effects.jobs_ready[start:], start)
        if isinstance(entry, Job) and not entry.attempt and index not in state.ready_in_bulk
    ]


def delay(state: State, due_ms: int, entries: Sequence[JobEntry]) -> None:
    """Add the due timers of new jobs: one for all rows and one for all blocks."""
    for kind, type_ in ((DUE, Job), (BLOCK_DUE, Block)):
        members = [entry for entry in entries if isinstance(entry, type_)]
        if members:
            timer = state.timers.add(due_ms, kind, [entry.id for entry in members])
            for entry in members:
                entry.timer = timer


def _rows_due(state: State, due_ms: int, members: list[int], effects: Effects) -> None:
    """Make due jobs ready. This inlines `State.make_ready`, because a million jobs may be due at
    midnight and the node sends no heartbeat meanwhile."""
    jobs, ready = state.tables.jobs, effects.jobs_ready
    for job_id in members:
        job = jobs.row(job_id)
        if job is None or job.state not in WAKE:
            continue
        timer = job.timer
        if timer is None or timer.due_ms != due_ms:
            continue
        queue = job.spec_row.queue
        if job.state == lifecycle.SCHEDULED:
            queue.scheduled -= 1
        else:
            queue.retrying -= 1
            if queue.suspended:
                queue.suspended.discard(job_id)
        queue.ready += 1
        job.spec_row.task.ready += 1
        job.timer = None
        job.state = WAKE[job.state]
        ready.append(job)


def _blocks_due(state: State, due_ms: int, members: list[int], effects: Effects) -> None:
    """Make whole blocks of scheduled jobs ready, without creating rows."""
    for block in filter(None, map(state.tables.jobs.blocks.get, members)):
        if block.timer is None or block.timer.due_ms != due_ms:
            continue
        state.tables.count_by_spec(block.spec_row, block.state, -block.live)
        block.timer = None
        block.state = WAKE[block.state]
        state.tables.count_by_spec(block.spec_row, block.state, block.live)
        effects.jobs_ready.append(block)


DUE_HANDLERS = {BLOCK_DUE: _blocks_due, DUE: _rows_due}  # by kind of timer


def rearm(state: State) -> None:
    """Recreate the timers of the jobs in blocks after replicated time was set back."""
    for block in state.tables.jobs.blocks.values():
        block.timer, extra = None, block.extra
        if block.state == lifecycle.SCHEDULED:
            delay(state, block.run_at_ms, [block])
        if extra is not None and extra.expires_at_ms:
            extra.expire_timer = state.timers.add_for_entry(extra.expires_at_ms, EXPIRE, block)
        if extra is not None and extra.deadline_ms:
            extra.deadline_timer = state.timers.add_for_entry(extra.deadline_ms, DEADLINE, block)
        for row in (block.materialised or {}).values():
            row.state, row.extra = block.state, copy(extra)
            row.run_at_ms, row.created_ms = block.run_at_ms, block.created_ms


def discard(state: State, entry: JobEntry) -> list[int]:
    """Remove the jobs of an entry without ending them, and return their ids. The caller removes
    their side data."""
    tables, ids = state.tables, [*entry.ids()]
    if isinstance(entry, Job):
        tables.jobs.remove(entry.id)
        release(state, entry, entry.state)
        return ids
    if (extra := entry.extra) is not None:
        for timer in filter(None, (extra.expire_timer, extra.deadline_timer)):
            state.timers.drop(timer, len(ids))
    entry.removed, entry.live = bytearray(b"\x01") * (entry.end - entry.id), 0
    tables.jobs.take_out(entry, ids, None, state.timers)
    tables.count_by_spec(entry.spec_row, entry.state, -len(ids))
    entry.spec_row.jobs -= len(ids)
    if not entry.spec_row.jobs:
        tables.forget_spec(entry.spec_row)
    return ids


def release(state: State, job: Job, counted_as: int) -> None:
    """Release the worker, timers and counters of a discarded job that is not in the table."""
    tables = state.tables
    if counted_as == lifecycle.RUNNING:
        release_worker(state, job)
    state.timers.release(job)
    if job.extra is not None:
        state.timers.release_extra(job.extra)
        tables.drop_run(job.extra.schedule_id, job.id)
    tables.count(job, counted_as, -1)
    tables.release_spec(job.spec_row)
