"""Tests `PagedJobMap`, which splits job rows over small dicts so that no resize stalls the event
loop."""

import random

from bench.micro import replay
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import NONE_REFUSED
from cluster.machine.commands import AssignJobs, CompleteJobs
from cluster.machine.invariants import check_invariants
from cluster.machine.stored.jobs.storage.rows import Job, QueueRow, SpecRow
from cluster.machine.stored.jobs.storage.sharded_id_dict import PAGE_BITS, PagedJobMap

PAGE = 1 << PAGE_BITS
KIND = SpecRow(replay.SPEC, QueueRow("default"), ("default", "noop"))


def _row(job_id: int) -> Job:
    return Job(job_id, KIND, b"", 0, 0, 0)


def test_pages_behave_like_a_dict() -> None:
    pages, model, chance = PagedJobMap(), dict[int, Job](), random.Random(7)
    for _ in range(2_000):
        first = chance.randrange(4 * PAGE)
        ids = range(first, first + chance.randrange(1, 40))
        rows = [*map(_row, ids)]
        match chance.randrange(4):
            case 0:
                pages.put_run(ids, rows)
                model.update(zip(ids, rows, strict=True))
            case 1:
                pages.put_all(ids[::-1], rows[::-1])
                model.update(zip(ids, rows, strict=True))
            case 2:
                pages.put(rows[0])
                model[first] = rows[0]
            case _:
                for job_id in chance.sample([*model], len(model) // 2):
                    assert pages.take(job_id)
                    del model[job_id]
                assert not pages.take(5 * PAGE)
        assert len(pages) == len(model)
    assert dict(pages) == model
    assert {row.id for row in pages.values()} == {*model}
    assert [*reversed(pages)] == [*pages][::-1]
    assert all(pages.by_number.values())


def test_a_million_rows_are_stored_in_dicts_of_bounded_size() -> None:
    pages = PagedJobMap()
    row = _row(0)
    for first in range(0, 1_000_000, 1_000):
        pages.put_run(range(first, first + 1_000), [row] * 1_000)
    assert len(pages) == 1_000_000
    assert max(map(len, pages.by_number.values())) <= PAGE


def test_jobs_across_a_page_boundary_are_assigned_and_completed_together() -> None:
    state = replay.state_after(replay.submissions(PAGE + 2_000))
    ids = [*range(PAGE - 300, PAGE + 300)]
    apply(state, replay.entry(AssignJobs(replay.WORKER_ID, ids)))
    rows = state.tables.jobs.rows_of(ids)
    assert [row.id for row in rows] == ids
    assert state.tables.jobs.all_running_on(replay.WORKER_ID, rows[:300])
    check_invariants(snapshot.load(snapshot.dump(state)))
    done = CompleteJobs(replay.WORKER_ID, ids, [1] * len(ids))
    assert apply(state, replay.entry(done))[0] == [NONE_REFUSED]
    assert not state.tables.jobs.rows_of(ids)
    check_invariants(state)
