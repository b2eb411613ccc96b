"""Opens questions to people, creates their notification jobs, and records their answers."""

from __future__ import annotations

from msgspec.structs import replace

from cluster.machine.base.registry import reduces
from cluster.machine.durable.questions import (
    ANSWERED,
    AnswerQuestion,
    Question,
    TellQuestion,
    questions,
)
from cluster.machine.durable.step_journal import ANSWER, Wait
from cluster.machine.durable.waking import end_wait, functions
from cluster.machine.effects import Effects
from cluster.machine.jobs.job_transitions import create_group
from cluster.machine.results import DONE, Rejected, Result
from cluster.machine.state import State
from cluster.machine.tables import Job


def ask(state: State, job: Job, wait: Wait, question: Question) -> Wait:
    """Store a new question, and return the wait with the id of that question set."""
    number = state.next_job_id  # Questions take their ids from the sequence of job ids.
    state.next_job_id += 1
    questions(state).put(
        replace(
            question, id=number, job_id=job.id, wait=wait.number, queue=job.kind.spec.queue,
            asked_ms=state.now_ms, due_ms=wait.due_ms, told=0, message=0,
            tell_ms=max(state.now_ms, 1) if question.to else 0,
        )
    )  # fmt: skip
    return replace(wait, question=number)


@reduces(AnswerQuestion)
def answer(state: State, command: AnswerQuestion, effects: Effects) -> Result:
    table = questions(state)
    row = table.find(command.question_id)
    if row is None:
        return Rejected.UNKNOWN
    if row.end or (row.due_ms and row.due_ms <= state.now_ms):
        return Rejected.ENDED
    function = functions(state).by_job[row.job_id]
    wait = function.wait(row.wait)
    assert wait is not None, "an open question has no wait"
    table.end(row.id, ANSWERED, command.by, state.now_ms)
    end_wait(state, function, wait, ANSWER, command.value, effects, command.by)
    return DONE


@reduces(TellQuestion)
def tell(state: State, command: TellQuestion, effects: Effects) -> Result:
    table = questions(state)
    row = table.find(command.question_id)
    if row is None or row.end or row.told != command.told:
        return Rejected.STALE_VERSION
    told, message = row.told, row.message
    if command.messages is not None:
        message = create_group(state, command.messages, effects)[-1]
        told += 1
    table.put(replace(row, told=told, message=message, tell_ms=command.next_ms))
    return DONE
