"""Tests the table of questions that functions ask people. A question lives as long as its wait."""

import msgspec
import pytest
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.command_results import DONE, PerJobCodes, Rejected
from cluster.machine.feature_level_support import LEVEL_10
from cluster.machine.reducers.durable.views import questions
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    AnswerQuestion,
    Await,
    Leave,
    Save,
    TellQuestion,
)
from cluster.machine.stored.durable.rows import ANSWER, QUESTION_TIMED_OUT, Question, Record, Wait
from cluster.machine.stored.durable.tables import functions
from cluster.machine.stored.durable.tables import questions as durable_questions
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import tell

ASKED = Question("ok?", b'{"type":"boolean"}', "ops", "it is dear", "x" * 32, 5_000)
FOR_MS = 60_000


@pytest.fixture
def state() -> State:
    """Jobs 1 to 3 run at worker 1."""
    state = State()
    tell(
        state,
        c.RaiseLevel(LEVEL_10),
        c.RegisterWorker(WorkerSpec("w", 4, ("default", "slow"), ("work",))),
        c.SubmitJobs([c.JobGroup(JobSpec("work", max_retries=0), [b"1", b"2"])]),
        c.SubmitJobs([c.JobGroup(JobSpec("work", "slow"), [b"3"])]),
        c.AssignJobs(1, [1, 2, 3]),
    )
    return state


def ask(state: State, job_id: int = 1, number: int = 1, attempt: int = 1) -> int:
    """Asks a question, and returns the result code, which is 0 on success."""
    wait = Wait(number, b'"q%d"' % number, state.now_ms + FOR_MS)
    move = Await(job_id, attempt, number, wait, ASKED)
    (result,) = tell(state, AdvanceFunctions(0, [move]))
    assert isinstance(result, PerJobCodes)
    return result.codes[0]


def test_an_answer_wakes_the_function_at_once_and_a_second_answer_is_refused(
    state: State,
) -> None:
    ask(state)
    (row,) = questions(state).page(None, 0, 9)
    assert (row.job_id, row.queue, row.due_ms - row.asked_ms) == (1, "default", FOR_MS - 1)
    tell(state, AdvanceFunctions(1, [Leave(1, 1, 2, 0, row.due_ms)]))
    assert state.tables.jobs[1].state == lifecycle.RETRYING
    state = snapshot.load([dump(state)])
    answers = [AnswerQuestion(row.id, b"true", "ann"), AnswerQuestion(row.id, b"false", "bob")]
    assert tell(state, *answers) == [DONE, Rejected.ENDED]
    assert state.tables.jobs[1].state == lifecycle.READY
    (record,) = state.tables.functions.by_job[1].records
    assert (record.kind, record.value, record.event) == (ANSWER, b"true", "ann")
    late = questions(state).find(row.id)
    assert late is not None
    assert (late.end, late.by, late.text) == ("answered", "ann", "")
    assert tell(state, AnswerQuestion(99, b"1", "ann")) == [Rejected.UNKNOWN]


def test_a_question_ends_with_its_timeout_or_its_job(state: State) -> None:
    for job_id in (1, 2, 3):
        assert ask(state, job_id) == 0
    first, second, third = questions(state).open
    assert [row.id for row in questions(state).page(["slow", "x"], 0, 9)] == [third]
    assert [row.id for row in questions(state).page(None, first, 1)] == [second]
    tell(state, c.CancelJobs([2]), c.CompleteJobs(1, [3], [1]))
    assert [*questions(state).open] == [first]
    late = AnswerQuestion(first, b"true", "ann")
    assert tell(state, late, after_ms=FOR_MS) == [Rejected.ENDED]
    tell(state, c.FailJobs(1, [c.JobFailure(1, 1, "E", "m", 0)]))
    assert (len(questions(state).open), [*questions(state).ended]) == (0, [second, third, first])
    # After a retry, the function asks again.
    tell(state, c.RetryJobs([1]), c.AssignJobs(1, [1]))
    assert ask(state, 1, 1, attempt=2) == 0
    assert len(questions(state).open) == 1
    (wait,) = state.tables.functions.by_job[1].waits
    record = Save(1, 2, 2, Record(b'"q1"', QUESTION_TIMED_OUT), wait.number)
    tell(state, AdvanceFunctions(1, [record]))
    assert not questions(state).open


def test_a_notification_is_sent_only_once(state: State) -> None:
    ask(state)
    (row,) = questions(state).open.values()
    assert [*questions(state).to_notify] == [(row.asked_ms, row.id)]
    message = c.JobGroup(JobSpec("tell", "notifications"), [b"{}"])
    told = TellQuestion(row.id, 0, row.asked_ms + 5_000, message)
    assert tell(state, told, told) == [DONE, Rejected.STALE_VERSION]
    state = snapshot.load([dump(state)])
    (row,) = questions(state).open.values()
    assert (row.notifications, [*questions(state).to_notify]) == (
        1,
        [(row.asked_ms + 5_000, row.id)],
    )
    assert state.tables.jobs[row.message].spec_row.spec.name == "tell"
    tell(state, AnswerQuestion(row.id, b"true", "ann"))
    assert not questions(state).to_notify


def test_open_and_ended_questions_are_bounded(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(durable_questions, "ENDED_MAX", 1)
    monkeypatch.setattr(functions, "BYTES_MAX", 4_600)
    assert [ask(state, 1, number) for number in (1, 2, 3)] == [0, 0, Rejected.FULL]
    first, second = questions(state).open
    tell(state, AnswerQuestion(first, b"1", "ann"), AnswerQuestion(second, b"2", "bob"))
    assert [*questions(state).ended] == [second]


def test_the_audit_trail_records_who_answered(state: State) -> None:
    ask(state)
    (question_id,) = questions(state).open
    command = msgspec.msgpack.encode(AnswerQuestion(question_id, b"true", "ann"))
    assert tell(state, Signed("ann (k1)", command)) == [DONE]
    (entry,) = state.tables.audit.rows()
    assert (entry.by, entry.action, entry.target) == (
        "ann (k1)", "answer", f"question {question_id}",
    )  # fmt: skip
    assert b'"by":"ann"' in entry.after
