"""The import of the events and the answers to questions that a failover discarded."""

from typing import Any

import pytest
from machine_failover import copy_of, entry_of

from cluster.machine import commands as c
from cluster.machine.apply import apply
from cluster.machine.base.command_results import PerJobCodes
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.invariants import check_invariants
from cluster.machine.reducers.nodes.ids_after_restore import failover_command
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, AnswerQuestion, Await
from cluster.machine.stored.durable.rows import Question, Wait
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, SizeLock
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.recovery.lost_signals import list_signals
from cluster.recovery.stored_items import signal_commands
from cluster.recovery.tail import Tail
from tests.machine_driver import tell

TTL_MS = 60_000
QUESTION_ID = 3
PAID = PublishEvent("paid", b"7", TTL_MS, "key", 1, TTL_MS)
YES = AnswerQuestion(QUESTION_ID, b"true", "ann")


def started(job_id: int) -> list[c.Command]:
    return [c.SubmitJobs([c.JobGroup(JobSpec("work"), [b"1"])]), c.AssignJobs(1, [job_id])]


def waits_for_payment(job_id: int, attempt: int = 1) -> AdvanceFunctions:
    wait = Wait(attempt * 1_000_000 + 1, b'"paid %d"' % attempt, events=("paid",))
    return AdvanceFunctions(1, [Await(job_id, attempt, 1, wait)])


def wait_again(state: State) -> None:
    """Lets job 1 wait for the next event. After a failover, that takes a new attempt."""
    tell(state, c.ReleaseJobs(1, [1], [1]), c.AssignJobs(1, [1]))
    assert tell(state, waits_for_payment(1, state.tables.jobs[1].attempt)) == [PerJobCodes([0])]


@pytest.fixture
def state() -> State:
    """Job 1 waits for an event, and job 2 for an answer."""
    state = State()
    worker = c.RegisterWorker(WorkerSpec("w", 4, ("default",), ("work",)))
    asks = AdvanceFunctions(1, [Await(2, 1, 1, Wait(1_000_001, b'"ok"'), Question("ok?", b"{}"))])
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), worker, *started(1), *started(2), after_ms=5)
    tell(state, waits_for_payment(1), asks)
    return state


def lose(state: State, *commands: c.Command) -> Tail:
    tail = Tail(copy_of(state))
    tail.apply(c.Batch(state.epoch, state.now_ms + 1, [*commands]))
    tell(state, failover_command(state, 0), after_ms=10)
    return tail


def recover(state: State, tail: Tail) -> list[Any]:
    outcomes = []
    for command in signal_commands(tail):
        (result,), _ = apply(state, c.decode_batch(entry_of(state, command)))
        outcomes += result.outcomes
    check_invariants(state)
    return outcomes


def received(state: State, job_id: int) -> list[bytes]:
    return [bytes(record.value) for record in state.tables.functions.by_job[job_id].records]


@pytest.mark.parametrize("event", [PAID, PublishEvent("paid", b"7", 0)])
def test_each_signal_is_delivered_once(state: State, event: PublishEvent) -> None:
    tail = lose(state, event, YES)
    listed = list_signals(tail)
    assert [each["name"] for each in listed["events"]] == ["paid"]
    assert [(each["job_id"], each["by"]) for each in listed["answers"]] == [("2", "ann")]
    assert not tail.other_changes
    assert recover(state, tail) == [0, 0]
    wait_again(state)
    tell(state, after_ms=2 * TTL_MS)
    assert recover(state, tail) == [0, 0]
    assert (received(state, 1), received(state, 2)) == ([b"7"], [b"true"])


@pytest.mark.parametrize("repeats_first", [True, False])
def test_an_event_that_its_sender_repeats_arrives_once(state: State, repeats_first: bool) -> None:
    tail = lose(state, PAID)
    if repeats_first:
        tell(state, PAID)
    assert recover(state, tail) == [0]
    tell(state, PAID)
    wait_again(state)
    assert received(state, 1) == [b"7"]


def test_the_last_event_of_a_name_is_the_one_that_was_sent_last(state: State) -> None:
    events = [PublishEvent(name, b"%d" % n, TTL_MS) for n, name in enumerate(("a", "a", "paid"))]
    tail = lose(state, *events)
    tell(state, PublishEvent("paid", b"9", TTL_MS), after_ms=10)
    wait_again(state)
    assert recover(state, tail) == [0, 0, 0]
    kept = state.tables.events.by_name
    assert {name: bytes(row.payload) for name, row in kept.items()} == {"a": b"1", "paid": b"9"}
    assert kept["a"].expires_ms == tail.first_ms + TTL_MS
    assert received(state, 1) == [b"9", b"2"]


def test_a_newer_answer_stays(state: State) -> None:
    tail = lose(state, YES)
    tell(state, AnswerQuestion(QUESTION_ID, b"false", "bob"))
    assert (recover(state, tail), received(state, 2)) == (["no_question"], [b"false"])


def test_an_event_that_a_lost_function_has_received_is_left_to_the_operator(state: State) -> None:
    lost_id = state.next_job_id
    tail = lose(state, *started(lost_id), waits_for_payment(lost_id), PAID)
    assert [each["action"] for each in list_signals(tail)["events"]] == ["manual"]
    assert recover(state, tail) == []


def test_signals_that_a_second_failover_loses_again_are_recovered_once(state: State) -> None:
    first = lose(state, PAID, YES)
    second = lose(state, *signal_commands(first))
    assert recover(state, second) == recover(state, first) == [0, 0]
    assert (received(state, 1), received(state, 2)) == ([b"7"], [b"true"])


def test_lost_leases_of_locks_leave_nothing_to_repeat(state: State) -> None:
    leases = AcquireLock("a", "w", TTL_MS), AcquireLock("b", "w", TTL_MS), ReleaseLock("b", "w")
    assert lose(state, *leases, SizeLock("c", 2)).other_changes == {"SizeLock": 1}
