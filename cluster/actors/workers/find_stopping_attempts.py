"""Finds the attempts that were asked to stop and have not ended yet."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

from cluster.machine.state import State
from cluster.machine.tables import Job

AT_ONCE = 2_000


def is_stopping(job: Job) -> bool:
    """Return whether a running job was asked to stop."""
    return job.extra is not None and job.extra.stop_by_ms > 0


def cancelled_since(state: State, assigned: Sequence[int]) -> list[Job]:
    """Return those of the newly assigned jobs that were cancelled before they were sent. They still
    hold their slots and limits."""
    stopping = state.tables.stopping.by_job
    return [stopping[job_id].letter.job for job_id in assigned if job_id in stopping]


def held_by(state: State, worker_id: int) -> dict[int, int]:
    """Return the worker's attempts in the state as `{job id: attempt}`, including cancelled
    ones."""
    row = state.tables.workers.get(worker_id)
    return {} if row is None else row.running | state.tables.stopping.at_worker(worker_id)


def asked_to_stop(state: State, worker_id: int) -> Iterator[list[tuple[int, int]]]:
    """Yield the worker's attempts that were asked to stop, cancelled jobs first. They come in
    batches, because a worker may have 100,000 jobs."""
    if cancelled := state.tables.stopping.at_worker(worker_id):
        yield list(cancelled.items())
    worker = state.tables.workers.get(worker_id)
    job_ids = iter(list(worker.running) if worker is not None else ())
    while part := list(islice(job_ids, AT_ONCE)):
        yield [
            (job.id, job.attempt)
            for job in state.tables.jobs.rows_of(part)
            if job.extra is not None and job.extra.stop_by_ms and job.worker_id == worker_id
        ]
