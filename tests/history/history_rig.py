"""Builds finished jobs for the history's tests: as rows that readers get, and as the records that
the state machine hands to the history."""

from collections.abc import Sequence

from cluster.history import FinishedJob, History
from cluster.history.job_rows_to_records import FinishedBatch, job_cost, spec_bytes
from cluster.machine.effects import Finished
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Attempt, JobSpec
from cluster.machine.stored.jobs.storage.rows import JobTiming
from cluster.machine.tables import Job, JobExtra, QueueRow, SpecRow

STATUSES = ("completed", "failed", "cancelled", "skipped")  # in the order of their bits
STATE = {name: state for state, name in lifecycle.STATUS.items()}

_kinds: dict[JobSpec, SpecRow] = {}


def job(job_id: int, index: int = 1, status: str = "completed", **fields: object) -> FinishedJob:
    """Builds a row as the history returns it."""
    values: dict[str, object] = {"name": "send", "payload": b"{}"} | fields
    row = FinishedJob(job_id=job_id, index=index, status=status, **values)  # type: ignore[arg-type]
    spec = JobSpec(row.name, row.queue, tags=row.tags)
    return FinishedJob(**{**as_dict(row), "spec": spec_bytes(spec)})


def as_dict(row: FinishedJob) -> dict[str, object]:
    return {name: getattr(row, name) for name in row.__struct_fields__}


def finished(row: FinishedJob) -> Finished:
    """Builds the record that the state machine emits when this job finishes."""
    spec = JobSpec(row.name, row.queue, tags=row.tags)
    kind = _kinds.setdefault(spec, SpecRow(spec, QueueRow(row.queue), (row.queue, row.name)))
    attempts = [
        Attempt(
            each.attempt, each.worker_id, each.started_ms, each.ended_ms,
            each.outcome, each.error_type, each.error_message, each.log,
        )
        for each in row.attempts
    ]  # fmt: skip
    extra = JobExtra(
        row.unique_key, 0, attempts or None,
        JobTiming(row.schedule_id, row.nominal_ms, row.expires_at_ms, row.deadline_ms),
    )  # fmt: skip
    last = Job(
        row.job_id, kind, row.payload, STATE[row.status], row.created_ms, row.run_at_ms,
        row.attempt, row.failures, row.worker_id, row.started_ms,
        extra=None if extra == JobExtra() else extra,
    )  # fmt: skip
    return Finished(
        last,
        row.finished_ms,
        row.output,
        row.error_type,
        row.error_message,
        row.log,
        notes=row.notes,
        spent=job_cost(row),
        uses=row.uses,
    )


def lot(rows: Sequence[FinishedJob]) -> list[Finished]:
    """Builds the records of the jobs that one log entry finished."""
    return [finished(row) for row in rows]


def ended(rows: Sequence[FinishedJob]) -> FinishedBatch:
    """Builds the batch in which these rows are written to the file."""
    return FinishedBatch.of([(row.index, [finished(row)]) for row in rows])


def tidy(history: History) -> None:
    """Runs the history's pending background maintenance to its end, at once."""
    while history._maintenance.step():
        pass
