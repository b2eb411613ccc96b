"""Answers the moves with which the steps of durable functions ask for a rate's token."""

from collections.abc import Mapping
from functools import partial
from operator import itemgetter

from cluster.actors.dispatch.queues.token_waits import SECOND_NS, StepId
from cluster.actors.node_parts import NodeParts
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.reducers.durable.step_tokens import step_rates, token_due_ns
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.reducers.limits.assignment_checks import LimitCheck
from cluster.machine.stored.durable.commands import AdvanceFunctions
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.limits.rows import MS_NS
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.base.job_ids import parse_job_id
from cluster.services.durable.child_job_submission import rejected_move_answer
from quorate.wire import durable as wire

GRANTED = wire.MoveAnswer()


def needs_tokens(node: NodeParts, job_id: int) -> bool:
    """Returns whether a rate limit counts the steps of this job."""
    state = node.raft.state
    job = wait_reasons.live_row(state, job_id)
    return job is not None and bool(step_rates(state, job))


async def answer_token_moves(
    node: NodeParts, worker_id: int, moves: Mapping[int, wire.Move]
) -> dict[int, wire.MoveAnswer]:
    """Returns the answers by the positions of the moves. A step that has to wait costs no log
    entry. Raises ProblemError."""
    answers = dict[int, wire.MoveAnswer]()
    proposed = list[int]()
    for position, move in moves.items():
        if (answer := _answer_without_token(node, move)) is not None:
            answers[position] = answer
        else:
            proposed.append(position)
    if not proposed:
        return answers
    tokens = tuple((parse_job_id(moves[each].job_id), moves[each].attempt) for each in proposed)
    outcome: PerJobCodes = await propose(node, AdvanceFunctions(worker_id, [], tokens))
    refused = [position for position, code in zip(proposed, outcome.codes, strict=True) if code]
    for position in {*proposed}.difference(refused):
        node.ready.token_waits.remove(_step_of(moves[position]), node.raft.now_ms * MS_NS)
        answers[position] = GRANTED
    for position in refused:
        answer = _answer_without_token(node, moves[position])
        answers[position] = answer or wire.MoveAnswer(seconds=0.001)
    return answers


def _step_of(move: wire.Move) -> StepId:
    return StepId(parse_job_id(move.job_id), bytes(move.name)[: wire.NAME_BYTES_MAX])


def _answer_without_token(node: NodeParts, move: wire.Move) -> wire.MoveAnswer | None:
    """Returns the answer, or None if the step can take a token now."""
    state = node.raft.state
    waits = node.ready.token_waits
    step = _step_of(move)
    job = wait_reasons.live_row(state, step.job_id)
    if job is None or not PRINCIPAL.get().sees(job.spec_row.spec.queue):
        return rejected_move_answer(Rejected.UNKNOWN_JOB)
    if job.state != lifecycle.RUNNING or job.attempt != move.attempt:
        return rejected_move_answer(Rejected.STALE_ATTEMPT)
    now_ns = node.raft.now_ms * MS_NS
    if not (due_times := _due_times(node, job, step, now_ns)):
        waits.remove(step, now_ns)
        return GRANTED
    due_ns, check = max(due_times, key=itemgetter(0))
    if due_ns <= now_ns:
        return None
    due_ns += -due_ns % MS_NS  # The cluster's time has whole milliseconds.
    waits.sweep(now_ns, partial(needs_tokens, node))
    seconds = (waits.add(step, check, due_ns, now_ns) - now_ns) / SECOND_NS
    return wire.MoveAnswer(seconds=seconds)


def _due_times(
    node: NodeParts, job: Job, step: StepId, now_ns: int
) -> list[tuple[int, LimitCheck]]:
    """Returns when each of the job's rates has a token that is not kept for another step."""
    state = node.raft.state
    found = []
    for check in step_rates(state, job):
        rate = check.limit.rate
        due_ns = token_due_ns(state, check)
        if kept := node.ready.token_waits.kept(check.subject, now_ns, step):
            due_ns = max(due_ns, check.limit.opens_ns(now_ns)) + kept * rate.interval_ns
        found.append((due_ns, check))
    return found
