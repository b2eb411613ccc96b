"""Handles the failed tries of durable steps once they are saved.

A worker retries a step by itself, without the dispatcher. If the next try must pass the
dispatcher's gates, the leader therefore answers that the function has to suspend first.
"""

from contextlib import suppress

from msgspec import UNSET, DecodeError, Struct
from msgspec.structs import replace

from cluster.actors.dispatch.past_failures import avoided_workers
from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.stored.durable.commands import Leave
from cluster.machine.stored.durable.rows import FailedTries
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.services.base.errors import ProblemError
from cluster.services.durable.step_outages import outage_error, waits_for_breaker
from cluster.services.jobs.lookup_and_listing import parse_worker_id
from quorate.wire import decoders
from quorate.wire import durable as wire
from quorate.wire.durable_values import FailedOn, Suspension
from quorate.wire.moves import FailedMove, FailureMove, LeaveMove, MoveId, ValueMove


class _Report(Struct):
    """The fields of a move's value that matter here."""

    type: str = ""
    failed_on: FailedOn | None = None
    is_postponed: bool = False


def answer_failed_try(
    node: NodeParts, move_id: MoveId, move: FailureMove, answer: wire.MoveAnswer
) -> wire.MoveAnswer:
    """Counts a saved `tried` or `failed` move against its worker, and completes its answer."""
    job = wait_reasons.live_row(node.raft.state, move_id.job_id)
    if job is None or job.state != lifecycle.RUNNING or job.attempt != move_id.attempt:
        return answer
    report = _decode(move, _Report) or _Report()
    if move.failures and not report.is_postponed:
        took_ms = round(move.seconds * 1000)
        node.registry.rests.note_failed_step(job, report.type, took_ms)
    if outage_error(move) is not None:
        node.registry.note_outage(job)
    if isinstance(move, FailedMove) and not answer.uses_no_retry:
        return answer
    if _must_suspend(node, job, report, answer):
        return replace(answer, suspends=True)
    return answer


def _must_suspend(node: NodeParts, job: Job, report: _Report, answer: wire.MoveAnswer) -> bool:
    """Returns whether the step's next try must go through the dispatcher."""
    if answer.uses_no_retry and waits_for_breaker(node.raft.state, job):
        return True
    if not report.is_postponed and node.registry.rests.is_to_blame(job):
        return True
    return _avoids_its_worker(node, job, report)


def _avoids_its_worker(node: NodeParts, job: Job, report: _Report) -> bool:
    registry = node.registry
    session = registry.sessions.get(job.worker_id)
    if session is None or report.failed_on is None or report.is_postponed:
        return False
    wants = node.raft.state.tables.job_keys.wants(job.id)
    tries = _failed_tries(report.failed_on)
    avoided = avoided_workers(registry, job.spec_row.lane, wants, tries, node.raft.now_ms)
    return bool(avoided & session.bit)


def with_waiting_steps(leave: Leave, move: LeaveMove) -> Leave:
    """Adds what a suspending function says about its waiting steps."""
    suspension = _decode(move, Suspension) or Suspension()
    failed_tries = None if suspension.failed_on is None else _failed_tries(suspension.failed_on)
    return replace(
        leave,
        failed_tries=failed_tries,
        retains_locks=suspension.retains_locks,
        only_listens=suspension.only_listens,
        slotless_ms=suspension.slotless_ms,
    )


def _failed_tries(failed_on: FailedOn) -> FailedTries:
    worker_ids = set[int]()
    for text in failed_on.workers:
        with suppress(ProblemError):  # An unknown worker need not be avoided.
            worker_ids.add(parse_worker_id(text))
    return FailedTries(tuple(sorted(worker_ids)), failed_on.is_last)


def _decode[T](move: ValueMove, kind: type[T]) -> T | None:
    """Returns the move's value, or None if it has another form. Nodes accept any JSON value."""
    if move.value is UNSET:
        return None
    try:
        return decoders.decode(move.value, type=kind)
    except DecodeError, UnicodeError:
        return None
