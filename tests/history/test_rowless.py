"""Tests that jobs that finish in slices, without rows, are written exactly like jobs with rows."""

import random

import pytest

from cluster.history.background_writer import WriteBuffer
from cluster.history.chunks import chunk_codec
from cluster.history.job_rows_to_records import FinishedBatch, PartitionedBatch
from cluster.machine.apply import apply
from cluster.machine.commands import (
    AssignJobs,
    Batch,
    CompleteJobs,
    JobGroup,
    RegisterWorker,
    SubmitJobs,
)
from cluster.machine.effects import EndedJobs as Lot
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec

SLOTS = 400


def _lots(chance: random.Random, *, ends_in_order: bool) -> list[tuple[int, Lot]]:
    """Runs jobs of two tasks on two workers, and returns the jobs that each log entry finished."""
    state, lots = State(), list[tuple[int, Lot]]()
    worker = RegisterWorker(WorkerSpec("host", SLOTS, ("*",), ("mail", "call")))
    groups = [
        JobGroup(JobSpec(name, tags=("a",)), [b"x" * (n % width) for n in range(SLOTS)])
        for name, width in (("mail", 7), ("call", 1))
    ]
    mails, calls = [*range(1, SLOTS + 1)], [*range(SLOTS + 1, 2 * SLOTS + 1)]
    begin = [AssignJobs(1, mails), AssignJobs(2, calls)]
    apply(state, Batch(1, 1_000, [worker, worker, SubmitJobs(groups), *begin]))
    while mails or calls:
        done = list[CompleteJobs]()
        for worker_id, running in chance.choice(
            [[(1, mails)], [(2, calls)], [(1, mails), (2, calls)]]
        ):
            some = running[: chance.randrange(8, 150)]
            del running[: len(some)]
            if not ends_in_order:
                chance.shuffle(some)
            if len(some) >= 8:
                done.append(_done(chance, worker_id, some))
        _, effects = apply(state, Batch(1, state.now_ms + chance.randrange(3), [*done]))
        if effects.jobs_finished:
            lots.append((len(lots) + 10, effects.jobs_finished))
    return lots


def _done(chance: random.Random, worker_id: int, job_ids: list[int]) -> CompleteJobs:
    """Some `mail` jobs report a log, which gives them and the rest of their slice rows."""
    logs: list[str | None] = ["said"] * len(job_ids)
    outputs: list[bytes | None] = [b"%d" % job_id for job_id in job_ids]
    return CompleteJobs(
        worker_id, job_ids, [1] * len(job_ids),
        outputs if chance.random() < 0.5 else None,
        logs if worker_id == 1 and chance.random() < 0.3 else None,
    )  # fmt: skip


def _encoded(ended: FinishedBatch, cut: int) -> list[bytes]:
    places = [(0, cut), (cut, len(ended)), (0, len(ended))]
    return [chunk_codec.encode(ended.values(start, stop), stop - start) for start, stop in places]


@pytest.mark.parametrize("ends_in_order", [True, False])
@pytest.mark.parametrize("seed", range(8))
def test_slices_and_rows_encode_the_same(seed: int, ends_in_order: bool) -> None:
    lots = _lots(random.Random(seed), ends_in_order=ends_in_order)
    rowless = FinishedBatch.of(lots)
    assert isinstance(rowless, PartitionedBatch) == ends_in_order
    rows = FinishedBatch.of([(index, [*lot]) for index, lot in lots])
    assert not isinstance(rows, PartitionedBatch)
    assert ([*rowless.ids], rowless.indexes()) == (rows.ids, rows.indexes())
    assert rowless.runs() == rows.runs()
    cut = len(rows) // 3
    assert rowless.cold_bytes(cut, len(rows)) == rows.cold_bytes(cut, len(rows))
    assert _encoded(rowless, cut) == _encoded(rows, cut)
    some = range(1, len(rows), 2)
    assert _encoded(rowless.select(some), 9) == _encoded(rows.select(some), 9)


def test_measuring_and_splitting_the_buffer_builds_no_rows() -> None:
    buffer = WriteBuffer([*_lots(random.Random(0), ends_in_order=True)])
    lazy_runs = [len(lot.lazy_runs) for _, lot in buffer.batches]
    assert len(buffer.split(buffer.size() - 1, {1: 1})) == 2
    assert [len(lot.lazy_runs) for _, lot in buffer.batches] == lazy_runs
    assert any(lazy_runs)
