"""Troubles in the words of operators."""

import pytest
from past_rig import START_MS, submitted

from cluster.insight.replay.condition_language import ConditionError, parse_condition
from cluster.machine.apply import apply
from cluster.machine.commands import AssignJobs, Batch, FailJobs, JobFailure, RegisterWorker
from cluster.machine.feature_level_support import LEVEL_10
from cluster.machine.state import State
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.queues.rows import ALL_QUEUES
from cluster.machine.stored.workers.rows import WorkerSpec


def state_with(*commands: object, seconds: int = 0) -> State:
    state = State()
    state.level = LEVEL_10
    apply(state, Batch(1, START_MS, list(commands)))
    apply(state, Batch(1, START_MS + 1_000 * seconds, []))
    return state


def holds(state: State, text: str) -> bool:
    return parse_condition(text).holds(state)


def test_how_long_the_oldest_job_waits() -> None:
    for jobs in (1, 100):  # which wait as rows, and in a block
        state = state_with(submitted(jobs), seconds=300)
        assert not holds(state, "oldest(mail) > 5m")
        assert holds(state, "oldest(mail) > 4m59s")
        assert not holds(state, "oldest(other) > 1s")


def test_one_question_is_asked_of_a_state_that_goes_on() -> None:
    state = state_with(submitted(1))
    oldest = parse_condition("oldest(mail) > 5m")
    found = []
    for second in (0, 200, 300, 301):
        apply(state, Batch(1, START_MS + 1_000 * second, []))
        found.append(oldest.holds(state))
    assert found == [False, False, False, True]
    worker = RegisterWorker(WorkerSpec("w", 4, ("mail",), ("send",)))
    apply(state, Batch(1, START_MS + 302_000, [worker, submitted(1), AssignJobs(1, [1])]))
    assert not oldest.holds(state)
    apply(state, Batch(1, START_MS + 603_000, []))
    assert oldest.holds(state)


def test_counts_and_switches() -> None:
    state = state_with(submitted(20), SetControl("queue", "other", True))
    assert holds(state, "waiting(mail) > 19")
    assert holds(state, "workers(mail) < 1")
    assert holds(state, "workers(task send) < 1")
    assert not holds(state, "concurrency(mail) < 50")
    assert holds(state, "paused(other)")
    assert not holds(state, "paused(mail)")
    assert holds(state, "schedule(nightly) is deleted")
    apply(state, Batch(1, START_MS, [SetControl("queue", ALL_QUEUES, True)]))
    assert holds(state, "paused(mail)")


def test_dead_letters_of_a_task() -> None:
    worker = RegisterWorker(WorkerSpec("w", 4, ("mail",), ("send",)))
    state = state_with(worker, submitted(3), AssignJobs(1, [1, 2, 3]))
    failed, other = parse_condition("failed(send) > 1"), parse_condition("failed(other) > 0")
    found = []
    for job_id in (1, 2):
        failure = JobFailure(job_id, 1, "ValueError", "no", 0)
        apply(state, Batch(1, START_MS, [FailJobs(1, [failure])]))
        found.append((failed.holds(state), other.holds(state)))
    assert found == [(False, False), (True, False)]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("mail", "is not a valid condition; write one like oldest"),
        ("oldest()", "is not a valid condition"),
        ("oldest(mail)", "needs a comparison with a threshold"),
        ("oldest(mail) > soon", "is not a duration such as 5m"),
        ("oldest(mail) < 5m", "supports only > and >="),
        ("waiting(mail) > many", "is not a number"),
        ("waiting(task send) > 5", "applies only to a queue"),
        ("wating(mail) > 5", "'wating' is not known"),
        ("paused(mail) > 5", r"write paused\(mail\)"),
        ("schedule(nightly) is late", r"schedule\(nightly\) is deleted"),
    ],
)
def test_what_nobody_understands_is_refused_with_examples(text: str, why: str) -> None:
    with pytest.raises(ConditionError, match=why):
        parse_condition(text)
