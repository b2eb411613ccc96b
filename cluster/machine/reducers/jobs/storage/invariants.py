"""Checks the invariants of rows, blocks and slices; see `cluster.machine.invariants`."""

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain

from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.rows import Job, JobExtra
from cluster.machine.stored.jobs.storage.slices import PACK_FACTOR, Slice
from cluster.machine.stored.jobs.storage.table import JobTable
from cluster.machine.stored.time.replicated_timers import BLOCK_DUE, DEADLINE, EXPIRE
from cluster.timerwheel import Timer

PENDING = (lifecycle.SCHEDULED, lifecycle.READY)
CheckExtra = Callable[[State, Job, JobExtra], None]


def check_storage(state: State, check_extra: CheckExtra) -> None:
    """Raise AssertionError if the job table contradicts itself. `check_extra` is called for each
    `extra` that jobs without a row share."""
    _check_slices(state.tables.jobs)  # first, because the other checks turn slices into rows
    _check_rows(state)
    _check_blocks(state, check_extra)


def shared_timers(jobs: JobTable) -> Iterator[tuple[Timer | None, int, int]]:
    """Yield the timers of jobs without a row, each with its kind and its expected member count."""
    for block in jobs.blocks.values():
        yield block.timer, BLOCK_DUE, 1
        if block.extra is not None:
            yield block.extra.expire_timer, EXPIRE, block.live
            yield block.extra.deadline_timer, DEADLINE, block.live


def _check_rows(state: State) -> None:
    jobs = state.tables.jobs
    for job_id, job in chain(jobs.rows.items(), jobs.unordered.items()):
        assert job.id == job_id < state.next_job_id, f"job {job_id}: wrong id"
    assert list(jobs.rows) == sorted(jobs.rows), "job rows are not in id order"
    assert len(set(jobs)) == len(jobs), "a job is there twice"


def _check_slices(jobs: JobTable) -> None:
    entries: list[object] = [
        *chain.from_iterable(map(dict.values, jobs.unordered.by_number.values()))
    ]
    slices = {id(entry): entry for entry in entries if isinstance(entry, Slice)}
    counts = Counter(id(entry) for entry in entries if isinstance(entry, Slice))
    assert jobs.unordered.in_slices == counts.total(), "jobs in slices"
    for job_slice in slices.values():
        name = f"slice {job_slice.template.id}"
        assert job_slice.left == counts[id(job_slice)], f"{name}: counts {job_slice.left}"
        assert job_slice.left > job_slice.packed // PACK_FACTOR, f"{name}: was not compacted"


def _check_blocks(state: State, check_extra: CheckExtra) -> None:
    jobs, end = state.tables.jobs, 0
    for block_id, block in jobs.blocks.items():
        name = f"block {block_id}"
        assert end <= block.id == block_id < block.end <= state.next_job_id, f"{name}: wrong ids"
        end = block.end
        assert block.live == len(list(block.ids())) > 0, f"{name}: counts {block.live}"
        assert block.live > block.packed // PACK_FACTOR, f"{name}: was not compacted"
        assert block.ends[0] == 0 and block.ends[-1] == len(block.payloads), f"{name}: payloads"
        if block.state == lifecycle.SCHEDULED:
            assert block.timer is not None, f"{name}: waits without a timer"
            assert block.timer.due_ms == block.run_at_ms > state.now_ms, f"{name}: due, not fired"
        else:
            assert block.state == lifecycle.READY, f"{name}: in state {block.state}"
            assert block.timer is None, f"{name}: ready with a timer"
            assert block.run_at_ms <= state.now_ms, f"{name}: ready before it is due"
        if block.extra is not None:
            check_extra(state, block.peek(next(block.ids())), block.extra)
        for row in (block.materialised or {}).values():
            assert block.holds(row.id) and row.state in PENDING, f"{name}: has a stale row"
    assert jobs.in_blocks == sum(block.live for block in jobs.blocks.values()), "jobs in blocks"
