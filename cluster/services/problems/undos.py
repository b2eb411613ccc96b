"""Lists failed and overdue undos, and the work that no undo covers, by queue and task."""

from collections.abc import Iterator
from functools import partial
from itertools import batched, islice
from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.durable.outlasting_jobs import unfinished_job
from cluster.machine.reducers.journals.steps_kept_on_retry import is_undo
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import CANCELLED, COMPLETED, FAILED, TRIED, Function
from cluster.machine.stored.durable.tables.loose_ends import UNCOVERED, LooseEnd
from cluster.services.jobs.failed_undos import IDS_PER_YIELD, all_failed_undos
from cluster.services.jobs.step_journal_queries import names_not_undone
from cluster.services.problems.finding import Finding, Findings, pending_jobs, stored

OVERDUE_MS = 60_000
IDS_MAX = 10
JOURNALS_MAX = 100  # read from the history in one survey
LAST_RECORDS_MAX = 20  # Decisions and the ends of waits may follow the try of an undo.

Groups = dict[tuple[str, str], list[LooseEnd]]  # by queue and task


class WaitingUndo(NamedTuple):
    """`lane` is the queue and task of the job that the undos of `owner_id` wait for. That is the
    owner itself if it retries the undo of a step."""

    owner_id: int
    lane: tuple[str, str]
    since_ms: int


def failed_undos(node: NodeParts) -> Findings:
    """Each finding links to its oldest dead letter."""
    dead = node.raft.state.tables.dead
    groups: dict[tuple[str, str], set[int]] = {}  # by queue and task
    for undo in all_failed_undos(node.raft.state):
        if undo is not None and undo.job_id in dead:
            groups.setdefault(dead.spec_row_of(undo.job_id).lane, set()).add(undo.job_id)
        yield None
    for (queue, task), found in groups.items():
        job_ids = sorted(found)
        if (job_id := next(filter(dead.__contains__, job_ids), None)) is None:
            continue
        yield Finding(
            "undo_failed",
            (queue, task),
            task,
            {"jobs": _listed(job_ids), "job": str(job_id), "queue": stored(queue)},
            link=pending_jobs(queue, task) | {"status": "failed", "job": str(job_id)},
            since_ms=dead.failure_of(job_id).finished_ms,
            queues=(queue,),
        )


def overdue_undos(node: NodeParts) -> Findings:
    groups: dict[tuple[str, str], list[WaitingUndo]] = {}  # by queue and task
    for undo in _waiting_undos(node.raft.state):
        if undo is not None and node.raft.now_ms - undo.since_ms >= OVERDUE_MS:
            groups.setdefault(undo.lane, []).append(undo)
        yield None
    for (queue, task), undos in groups.items():
        undos.sort(key=lambda each: each.since_ms)
        owners = [*dict.fromkeys(each.owner_id for each in undos)]
        yield Finding(
            "undos_overdue",
            (queue, task),
            task,
            {"owners": _listed(owners), "owner": str(owners[0]), "queue": stored(queue)},
            link=pending_jobs(queue, task),
            since_ms=undos[0].since_ms,
            queues=(queue,),
        )


def _waiting_undos(state: State) -> Iterator[WaitingUndo | None]:
    """Yields None between its steps, when the state may change."""
    tables = state.tables
    for row in [*tables.loose_ends.rows()]:
        job = unfinished_job(state, row)
        yield None if job is None else WaitingUndo(row.owner_id, job.spec_row.lane, row.since_ms)
    # `failed_steps` is no index for this: it lacks postponed tries, and functions on a worker.
    for functions in batched([*tables.functions.by_job.values()], IDS_PER_YIELD, strict=False):
        for function in filter(_retries_undo, functions):
            if (job := tables.jobs.get(function.job_id)) is not None:
                yield WaitingUndo(job.id, job.spec_row.lane, _last_progress_ms(function))
        yield None


def _retries_undo(function: Function) -> bool:
    """Reads only the end of the journal."""
    for record in islice(reversed(function.records), LAST_RECORDS_MAX):
        if record.kind == TRIED:
            return is_undo(record)
        if record.kind in (COMPLETED, FAILED) and not record.is_note:
            return False
    return False


def _last_progress_ms(function: Function) -> int:
    """Returns when the function failed or was cancelled, or when its previous undo ended."""
    ends = (
        each.at_ms
        for each in reversed(function.records)
        if each.kind in (COMPLETED, FAILED, CANCELLED) and not each.is_note
    )
    return next(ends, function.left_ms)


async def work_not_undone(node: NodeParts) -> Findings:
    """Each finding names the steps of its latest job."""
    groups: Groups = {}
    for row in node.raft.state.tables.loose_ends.rows():
        if row.kind == UNCOVERED and row.job_id not in node.raft.state.tables.jobs:
            groups.setdefault((row.queue, row.task), []).append(row)
    findings = list[Finding]()
    for (queue, task), rows in groups.items():
        rows.sort(key=lambda each: -each.since_ms)
        job_id = rows[0].job_id
        journal = node.raft.state.tables.functions.find(job_id)
        if journal is None and len(findings) < JOURNALS_MAX:
            journal = await node.history.step_journals.find(job_id, ())
        findings.append(
            Finding(
                "work_not_undone",
                (queue, task),
                task,
                {
                    "jobs": _listed([each.job_id for each in rows]),
                    "job": str(job_id),
                    "steps": partial(_steps_text, node, journal),
                    "queue": stored(queue),
                },
                link=pending_jobs(queue, task) | {"status": "cancelled"},
                since_ms=rows[-1].since_ms,
                queues=(queue,),
            )
        )
    return iter(findings)


def _steps_text(node: NodeParts, journal: Function | None) -> str:
    names = [] if journal is None else names_not_undone(node, journal)
    return f" ({', '.join(names)})" if names else ""


def _listed(ids: list[int]) -> str:
    rest = f" and {len(ids) - IDS_MAX:,} more" if len(ids) > IDS_MAX else ""
    return f"job{'s' * (len(ids) > 1)} {', '.join(map(str, ids[:IDS_MAX]))}{rest}"
