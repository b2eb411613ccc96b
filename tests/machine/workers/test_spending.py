"""Tests that each attempt is charged once for its time on a priced worker, however it ends."""

import msgspec
import pytest

from cluster.machine import commands as c
from cluster.machine import views
from cluster.machine.effects import Finished
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_9, LEVEL_11
from cluster.machine.state import State
from cluster.machine.stored.jobs.attempt_cost import Spent, Use, price_of
from cluster.machine.stored.jobs.commands import MeasureJobs
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.parsing.worker_price_label import format_price, parse_price_micros
from tests.machine_driver import apply_batch, reloaded

HOUR_MS = 3_600_000
PRICED = {"price": "0.12/h", "price.regular": "0.3/h", "preemptible": "true"}
UNIT = 10**12
ENDS: dict[str, tuple[c.Command, bool]] = {
    "failed": (c.FailJobs(1, [c.JobFailure(1, 1, "E", "no", 1)]), True),
    "handed back": (c.ReleaseJobs(1, [1], [1]), True),
    "put off": (c.PostponeJobs(1, [c.JobPostponement(1, 1, 5_000)]), False),
    "worker lost": (c.RemoveWorker(1, lost=True, reason="gone"), True),
}


def tell(state: State, at_ms: int, *commands: c.Command) -> tuple[State, list[Finished]]:
    """Applies the commands. Returns the state, reloaded from a snapshot, and the finished jobs."""
    _, effects = apply_batch(state, *commands, now_ms=at_ms)
    return reloaded(state), effects.jobs_finished


def begun(labels: dict[str, str], level: int = HIGHEST_LEVEL) -> State:
    worker = WorkerSpec("w", 4, ("*",), (), labels)
    job = c.SubmitJobs([c.JobGroup(JobSpec("a"), [b""])])
    register = [c.RegisterWorker(worker)] * 2
    return tell(State(), 1, c.RaiseLevel(level), *register, job, c.AssignJobs(1, [1]))[0]


@pytest.mark.parametrize("end", ENDS)
def test_attempts_before_the_last_are_paid_for(end: str) -> None:
    command, is_waste = ENDS[end]
    state, _ = tell(begun(PRICED), 1 + HOUR_MS, command)
    again = 10_000 + HOUR_MS
    state, _ = tell(state, again, c.AssignJobs(2, [1]))
    state, (finished,) = tell(state, again + HOUR_MS, c.CompleteJobs(2, [1], [2]))
    share = 3 * UNIT // 100  # one of four slots
    saved = 2 * 45 * UNIT // 1_000
    assert finished.spent == Spent(2 * share, share if is_waste else 0, 0, saved)
    assert not state.tables.spending


def test_a_cancelled_job_is_charged_until_its_cancellation() -> None:
    _, (finished,) = tell(begun(PRICED), 1 + HOUR_MS, c.CancelJobs([1], "enough"))
    assert finished.spent is not None
    assert (finished.spent.paid, finished.spent.wasted) == (3 * UNIT // 100, 0)


def test_a_retried_dead_letter_is_charged_only_for_its_new_attempts() -> None:
    fail = c.FailJobs(1, [c.JobFailure(1, 1, "E", "no", 0)])
    state, (first,) = tell(begun(PRICED), 1 + HOUR_MS, fail)
    view = views.job(state, 1)
    assert view is not None and view.spent == first.spent
    state, _ = tell(state, 2 + HOUR_MS, c.RetryJobs([1]), c.AssignJobs(2, [1]))
    job = state.tables.jobs.row(1)
    assert job is not None
    _, (second,) = tell(state, 2 + 2 * HOUR_MS, c.CompleteJobs(2, [1], [job.attempt]))
    assert first.spent is not None and second.spent is not None
    assert first.spent.paid == first.spent.wasted == second.spent.paid
    assert not second.spent.wasted


@pytest.mark.parametrize("level", [LEVEL_11 - 1, LEVEL_11])
@pytest.mark.parametrize("deed", [c.RetryJobs, c.PurgeDead])
def test_a_dead_letter_restored_by_an_undo_keeps_its_cost(
    deed: type[c.RetryJobs | c.PurgeDead], level: int
) -> None:
    fail = c.FailJobs(1, [c.JobFailure(1, 1, "E", "no", 0)])
    state, (first,) = tell(begun(PRICED, level), 1 + HOUR_MS, fail, BeginUndo("oops"))
    (undo_id,) = state.tables.undo_log.entries
    state, _ = tell(state, 2 + HOUR_MS, deed([1], undo_id=undo_id))
    assert not state.tables.spending
    (page,) = state.tables.undo_log.restorable_pages(undo_id)
    assert len(msgspec.msgpack.decode(page.data)) == (10 if level >= LEVEL_11 else 9)
    state, _ = tell(state, 3 + HOUR_MS, Undo(undo_id, 0))
    view = views.job(state, 1)
    assert view is not None and 1 in state.tables.dead
    assert view.spent == (first.spent if level >= LEVEL_11 else None)


def test_resource_usage_of_attempts_is_reported_when_the_job_ends() -> None:
    state, _ = tell(
        begun({}), 2, MeasureJobs(1, [1, 1, 9], [1, 2, 1], [7, 8, 9], [1 << 40, 0, 0], [0] * 3)
    )
    state, _ = tell(state, 3, ENDS["failed"][0], c.AssignJobs(2, [1]))
    state, _ = tell(
        state, 4, MeasureJobs(1, [1], [2], [5], [0], [0])
    )  # this attempt belongs to another worker
    measure = MeasureJobs(2, [1], [2], [30], [0], [0])
    state, (finished,) = tell(state, 5, measure, measure, c.CompleteJobs(2, [1], [2]))
    assert finished.uses == (Use(1, 7, 1 << 40), Use(2, 30, 0))
    assert not state.tables.spending


@pytest.mark.parametrize("end", ["failed", "completed"])
def test_an_attempt_does_not_pay_for_time_without_a_slot(end: str) -> None:
    """The attempt waited for other jobs or shared a call with them, so those jobs are charged."""
    ended = c.CompleteJobs(1, [1], [1]) if end == "completed" else ENDS[end][0]
    measure = MeasureJobs(1, [1], [1], [0], [0], [HOUR_MS * 3 // 4])
    state, _ = tell(begun(PRICED), 1 + HOUR_MS, measure)
    state, finished = tell(state, 1 + HOUR_MS, ended)
    spent = finished[0].spent if finished else state.tables.spending[1].spent
    assert spent is not None
    assert spent.paid == 3 * UNIT // 400


@pytest.mark.parametrize("is_lost", [True, False])
def test_attempts_on_a_removed_worker_are_charged_for_at_most_its_slots(is_lost: bool) -> None:
    """The worker ran more attempts than it has slots, and it is unknown which held a slot when."""
    more = c.SubmitJobs([c.JobGroup(JobSpec("a"), [b""] * 8)])
    state, _ = tell(begun(PRICED), 1 + HOUR_MS, more, c.AssignJobs(1, [*range(2, 10)]))
    gone = c.RemoveWorker(1, lost=is_lost, reason="gone")
    state, _ = tell(state, 1 + 2 * HOUR_MS, gone)
    paid = [row.spent.paid for row in state.tables.spending.values() if row.spent is not None]
    slot = 3 * UNIT // 100  # the price of one slot for an hour
    assert len(paid) == 9
    assert paid[0] - paid[1] == slot  # the first job ran alone for an hour
    assert 4.999 * slot < sum(paid) <= 5 * slot


def test_cancelled_jobs_of_a_batch_share_its_slot() -> None:
    """The jobs are cancelled together or singly, fail as lost, or are lost with their worker."""
    worker = WorkerSpec("w", 1, ("*",), (), {"price": "0.12/h"})
    jobs = c.SubmitJobs([c.JobGroup(JobSpec("a"), [b""] * 10)])
    begin = (
        c.RaiseLevel(HIGHEST_LEVEL),
        c.RegisterWorker(worker),
        jobs,
        c.AssignJobs(1, [*range(1, 11)]),
    )
    state, _ = tell(State(), 1, *begin)
    state, some = tell(state, 1 + HOUR_MS, c.CancelJobs([1, 2], "enough"), c.CancelJobs([3], ""))
    state, later = tell(state, 1 + HOUR_MS, c.CancelJobs([4], "enough"))
    apart = c.FailJobs(1, [c.JobFailure(5, 1, "worker_lost", "gone", 0, "said", "lost")])
    state, lost = tell(state, 1 + HOUR_MS, apart, c.RemoveWorker(1, lost=True, reason="gone"))
    paid = [each.spent.paid for each in (*some, *later, *lost) if each.spent is not None]
    paid += [row.spent.paid for row in state.tables.spending.values() if row.spent is not None]
    assert len(paid) >= 10
    assert all(each == pytest.approx(12 * UNIT // 1_000, rel=1e-3) for each in paid)


@pytest.mark.parametrize("labels", [{}, {"price": "gold"}])
def test_without_a_price_nothing_is_kept(labels: dict[str, str]) -> None:
    state, _ = tell(begun(labels), 2, ENDS["failed"][0])
    assert not state.tables.spending
    state, _ = tell(state, 3, c.AssignJobs(2, [1]))
    assert tell(state, 4, c.CompleteJobs(2, [1], [2]))[1][0].spent is None


def test_no_spending_is_recorded_at_an_older_feature_level() -> None:
    state, _ = tell(begun(PRICED, LEVEL_9), 2, ENDS["failed"][0])
    assert not state.tables.spending


def test_prices() -> None:
    for text in ("0.12/h", "3/h", "0.000001/h", "10000/h"):
        assert format_price(parse_price_micros(text) or 0) == text
    for text in ("", "0.12", "-1/h", "1.0000001/h", "10001/h", "1 /h", "0,12/h", "١/h"):
        assert parse_price_micros(text) is None
    rate = price_of({"price": "0.12/h"}, 16)
    assert rate is not None and rate.spent(10).paid == 20_833  # a fiftieth of a millionth
    assert rate.spent(-5).paid == 0
