"""Tests the failure detector: when a worker counts as lost, and how overdue attempts end."""

import asyncio

import pytest
from actor_rig import GRACE_MS, SPEC, TTL_MS, FakeSink, Rig, virtual
from msgspec.structs import replace

from cluster.actors.errors import NotLeader
from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers import failure_detector
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.failure_detector import LOSSES_PER_BATCH, STALL_MS
from cluster.actors.workers.long_polls import PollingWorkers
from cluster.actors.workers.registry import REPORT_GRACE_MS
from cluster.actors.workers.session import Session
from cluster.machine.base.command_results import Registered
from cluster.machine.commands import (
    CancelJobs,
    FailJobs,
    JobFailure,
    RegisterWorker,
    RemoveWorker,
    decode_batch,
)
from cluster.machine.reducers.schedules.overlap import STOP_GRACE_MS
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.time.replicated_timers import OVERDUE_GRACE_MS

SLACK_S = 0.3  # a round of the detector and a commit


async def leading() -> Rig:
    rig = Rig()
    await rig.lead([Timekeeper(rig.raft, rig.proposer, rig.clock), rig.dispatcher, rig.detector])
    return rig


def is_registered(rig: Rig, worker_id: int) -> bool:
    return worker_id in rig.raft.state.tables.workers


@virtual
async def test_a_silent_worker_is_lost_after_its_ttl_and_not_before() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    await asyncio.sleep(TTL_MS / 1000 - 0.1)
    assert is_registered(rig, worker_id)
    await asyncio.sleep(0.1 + SLACK_S)
    assert not is_registered(rig, worker_id)
    assert sink.kinds() == ["moved"]


@virtual
async def test_any_sign_of_life_counts() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    for _ in range(10):
        await asyncio.sleep(TTL_MS / 2000)
        rig.registry.note_alive(worker_id)
    assert is_registered(rig, worker_id)


@virtual
async def test_a_broken_connection_has_a_shorter_grace() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    rig.registry.disconnected(worker_id, sink)
    await asyncio.sleep(GRACE_MS / 1000 - 0.1)
    assert is_registered(rig, worker_id)
    await asyncio.sleep(0.1 + SLACK_S)
    assert not is_registered(rig, worker_id)


@virtual
async def test_a_worker_that_comes_back_in_time_keeps_its_jobs() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1)
    await asyncio.sleep(0.1)
    rig.registry.disconnected(worker_id, sink)
    await asyncio.sleep(GRACE_MS / 2000)
    again, drop = await rig.registry.register(SPEC, worker_id, [(job_id, 1)], FakeSink())
    await asyncio.sleep(GRACE_MS / 1000)
    assert (again, drop) == (worker_id, [])
    assert rig.raft.state.tables.jobs[job_id].attempt == 1


@virtual
async def test_a_new_leader_gives_everybody_a_full_ttl() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    await asyncio.sleep(TTL_MS / 1000 - 0.2)
    await rig.resign()
    await rig.lead([rig.detector])
    await asyncio.sleep(TTL_MS / 1000 - 0.2)
    assert is_registered(rig, worker_id)
    await asyncio.sleep(0.2 + SLACK_S)
    assert not is_registered(rig, worker_id)


@virtual
async def test_a_registered_worker_that_never_connects_is_removed() -> None:
    rig = await leading()
    result = await rig.proposer.propose(RegisterWorker(SPEC))  # and its connection broke
    assert isinstance(result, Registered)
    await asyncio.sleep(TTL_MS / 1000 + 2 * SLACK_S)
    assert not is_registered(rig, result.worker_id)


@virtual
async def test_a_stalled_leader_does_not_count_its_stall_against_workers() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    session = rig.registry.sessions[worker_id]
    before_ms = session.seen_ms
    rig.detector._round_ms -= 2 * TTL_MS  # as if the last round had been so long ago
    session.seen_ms -= 2 * TTL_MS
    await asyncio.sleep(0.3)
    assert is_registered(rig, worker_id)
    assert before_ms - 300 <= session.seen_ms <= before_ms + 300


@virtual
async def test_a_stall_of_the_leader_does_not_use_up_the_grace_of_a_disconnected_worker() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    rig.log.held = True  # Nothing commits, so the worker could not register again.
    rig.proposer.tick()
    await asyncio.sleep(STALL_MS / 1000 + 2 * SLACK_S)
    rig.registry.disconnected(worker_id, sink)
    await asyncio.sleep(3 * GRACE_MS / 1000)
    rig.log.release()
    await asyncio.sleep(0.1)
    assert is_registered(rig, worker_id)
    await asyncio.sleep(GRACE_MS / 1000 + SLACK_S)
    assert not is_registered(rig, worker_id)


@virtual
async def test_a_blocked_worker_gets_jobs_again_although_the_leader_stalled_meanwhile() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    assert rig.registry.blocked(worker_id, 1.0)
    rig.detector._round_ms -= 2 * TTL_MS  # The next round finds that the leader has stalled.
    await asyncio.sleep(0.3)
    await rig.submit()
    rig.registry.note_alive(worker_id)
    await asyncio.sleep(0.1)
    assert len(sink.jobs) == 1


@virtual
async def test_a_polling_worker_that_was_blocked_gets_a_job_with_its_next_poll() -> None:
    rig = await leading()
    polls = PollingWorkers(rig.raft, rig.registry, rig.clock, TTL_MS)
    registered = await rig.proposer.propose(RegisterWorker(replace(SPEC, protocol="poll")))
    assert isinstance(registered, Registered)
    assert (await polls.poll(registered.worker_id, 1, 0.1)).jobs == []
    assert rig.registry.blocked(registered.worker_id, 1.0)
    await asyncio.sleep(0.1)
    await rig.submit()
    assert len((await polls.poll(registered.worker_id, 1, 1.0)).jobs) == 1


@virtual
async def test_an_attempt_past_its_timeout_fails_and_its_worker_is_told() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    await keep_alive(rig, worker_id, 1.0 + OVERDUE_GRACE_MS / 1000 + SLACK_S)
    assert ("cancel", [(job_id, 1)]) in sink.events
    job = rig.raft.state.tables.jobs[job_id]
    assert (job.state, job.failures) == (lifecycle.RETRYING, 1)


@virtual
async def test_an_attempt_reported_as_overrunning_is_not_retried_yet() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    await asyncio.sleep(0.1)
    rig.registry.set_overrunning(worker_id, [(job_id, 1)])
    await keep_alive(rig, worker_id, 1.0 + OVERDUE_GRACE_MS / 1000 + 10)
    assert rig.raft.state.tables.jobs[job_id].state == lifecycle.RUNNING
    assert rig.registry.overrunning_jobs(worker_id) == [job_id]
    rig.registry.set_overrunning(worker_id, [])
    await keep_alive(rig, worker_id, SLACK_S)
    assert rig.raft.state.tables.jobs[job_id].failures == 1
    assert ("cancel", [(job_id, 1)]) in sink.events


@pytest.fixture
def deferred_max_s(monkeypatch: pytest.MonkeyPatch) -> int:
    """Shortens the time for which an overdue attempt may keep running."""
    monkeypatch.setattr(failure_detector, "DEFERRED_MAX_MS", 15_000)
    return 15


@virtual
async def test_an_attempt_that_never_ends_is_given_up_after_all(deferred_max_s: int) -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    await asyncio.sleep(0.1)
    rig.registry.set_overrunning(worker_id, [(job_id, 1)])
    await keep_alive(rig, worker_id, deferred_max_s + OVERDUE_GRACE_MS / 1000)
    assert rig.raft.state.tables.jobs[job_id].failures == 0
    await keep_alive(rig, worker_id, 2)
    assert rig.raft.state.tables.jobs[job_id].failures == 1


async def cancelled(rig: Rig) -> tuple[int, FakeSink, int]:
    """Cancels a running job. Returns the worker's id, its sink and the job's id."""
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work"))
    await asyncio.sleep(0.1)
    await rig.proposer.propose(CancelJobs([job_id]))
    await asyncio.sleep(0.1)
    assert sink.events[-1] == ("stop", [(job_id, 1)])
    return worker_id, sink, job_id


@virtual
async def test_a_cancelled_job_counts_as_stopping_until_the_grace_period_ends() -> None:
    rig = await leading()
    worker_id, sink, job_id = await cancelled(rig)
    stopping = rig.raft.state.tables.stopping
    await keep_alive(rig, worker_id, STOP_GRACE_MS / 1000 - 1)
    assert job_id in stopping.by_job
    await keep_alive(rig, worker_id, 1 + SLACK_S)
    assert not stopping.by_job
    assert sink.events[-1] == ("cancel", [(job_id, 1)])


@virtual
async def test_an_overrunning_cancelled_job_counts_as_stopping_for_a_bounded_time(
    deferred_max_s: int,
) -> None:
    rig = await leading()
    worker_id, _, job_id = await cancelled(rig)
    stopping = rig.raft.state.tables.stopping
    rig.registry.set_overrunning(worker_id, [(job_id, 1)])
    await keep_alive(rig, worker_id, STOP_GRACE_MS / 1000 + 10)
    assert job_id in stopping.by_job
    await rig.resign()  # the next leader restarts the timeout
    await rig.lead([rig.detector])
    await rig.registry.register(SPEC, worker_id, [(job_id, 1)], FakeSink())
    rig.registry.set_overrunning(worker_id, [(job_id, 1)])
    await keep_alive(rig, worker_id, STOP_GRACE_MS / 1000 + 10)
    assert job_id in stopping.by_job
    await keep_alive(rig, worker_id, deferred_max_s)
    assert not stopping.by_job


@virtual
async def test_an_attempt_at_its_deadline_is_ended_by_its_worker() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work"), deadline_ms=rig.raft.now_ms + 1_000)
    await keep_alive(rig, worker_id, 1.0 + OVERDUE_GRACE_MS / 1000 - SLACK_S)
    assert rig.raft.state.tables.jobs[job_id].state == lifecycle.RUNNING
    late = AttemptError(job_id, 1, "timeout", "ran longer than its timeout of 1 s")
    await rig.registry.fail(worker_id, [late])
    letter = rig.raft.state.tables.dead[job_id]
    assert letter.error_message == "total_timeout_seconds passed"


@virtual
async def test_a_worker_that_says_nothing_at_a_deadline_is_not_waited_for() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work"), deadline_ms=rig.raft.now_ms + 1_000)
    await keep_alive(rig, worker_id, 1.0 + OVERDUE_GRACE_MS / 1000 + 2 * SLACK_S)
    assert job_id in rig.raft.state.tables.dead
    assert sink.events[-1] == ("cancel", [(job_id, 1)])


@virtual
async def test_a_worker_reported_as_blocked_stays_registered_and_is_shown_as_blocked() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    for _ in range(10):
        await asyncio.sleep(TTL_MS / 2000)
        assert rig.registry.blocked(worker_id, 7.5)
    assert is_registered(rig, worker_id)
    assert rig.registry.blocked_seconds(worker_id) == 7.5
    assert rig.registry.gauges() == {"workers_blocked": 1, "jobs_overrunning": 0}
    assert "heard" in sink.kinds()
    await asyncio.sleep(0.1)
    rig.registry.note_alive(worker_id)
    assert rig.registry.blocked_seconds(worker_id) is None
    assert not rig.registry.blocked(worker_id + 1, 1.0)


@virtual
async def test_a_disconnected_worker_is_kept_while_it_is_reported_as_blocked() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work"))
    await asyncio.sleep(0.1)
    rig.registry.disconnected(worker_id, sink)
    for _ in range(10):
        await asyncio.sleep(GRACE_MS / 2000)
        assert rig.registry.blocked(worker_id, 7.5)
    assert rig.raft.state.tables.jobs[job_id].state == lifecycle.RUNNING
    await asyncio.sleep(GRACE_MS / 1000 + SLACK_S)
    assert not is_registered(rig, worker_id)


@virtual
async def test_a_new_leader_waits_for_the_worker_of_an_overdue_attempt() -> None:
    """The attempt may still be running. It fails only once its worker counts as lost."""
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    await asyncio.sleep(0.1)
    await rig.resign()
    await rig.lead([Timekeeper(rig.raft, rig.proposer, rig.clock)])
    await asyncio.sleep(1.0 + OVERDUE_GRACE_MS / 1000)
    await rig.resign()
    await rig.lead([rig.detector])
    await asyncio.sleep(0.1)
    assert rig.raft.state.tables.jobs[job_id].failures == 0
    await asyncio.sleep(TTL_MS / 1000 + SLACK_S)
    assert rig.raft.state.tables.jobs[job_id].failures == 1
    assert not is_registered(rig, worker_id)


@virtual
async def test_a_worker_is_told_to_cancel_an_attempt_that_an_earlier_leader_failed() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    await asyncio.sleep(0.1)
    await rig.resign()
    await rig.lead([Timekeeper(rig.raft, rig.proposer, rig.clock)])
    await asyncio.sleep(1.0 + OVERDUE_GRACE_MS / 1000)
    await rig.resign()
    await rig.lead([rig.detector])
    sink = FakeSink()
    await rig.registry.register(SPEC, worker_id, [(job_id, 1)], sink)
    await asyncio.sleep(0.5)
    assert sink.events == []  # the attempt may continue until a command ends it
    late = JobFailure(job_id, 1, "timeout", "no answer", rig.raft.now_ms + 60_000)
    await rig.proposer.propose(FailJobs(worker_id, [late]))
    await asyncio.sleep(SLACK_S)
    assert sink.events == [("cancel", [(job_id, 1)])]


@virtual
async def test_a_refused_end_of_an_overdue_attempt_is_tried_again() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    await keep_alive(rig, worker_id, REPORT_GRACE_MS / 1000)
    rig.detector.end([(job_id, 1)])
    rig.log.refusing = True
    await asyncio.sleep(0.1)
    assert rig.raft.state.tables.jobs[job_id].failures == 0
    rig.log.refusing = False
    await asyncio.sleep(0.5)
    assert rig.raft.state.tables.jobs[job_id].failures == 1
    assert sink.kinds() == ["jobs", "cancel"]
    assert is_registered(rig, worker_id)


@virtual
async def test_a_worker_that_registers_while_its_attempt_is_ended_is_told_too() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    await keep_alive(rig, worker_id, REPORT_GRACE_MS / 1000)
    rig.log.held = True
    rig.detector.end([(job_id, 1)])
    await asyncio.sleep(0.01)
    rig.registry.disconnected(worker_id, sink)
    new = FakeSink()
    _, drop = await rig.registry.register(SPEC, worker_id, [(job_id, 1)], new)
    assert drop == []
    rig.log.commit()
    await asyncio.sleep(0.01)
    assert new.events == [("cancel", [(job_id, 1)])]


async def keep_alive(rig: Rig, worker_id: int, seconds: float) -> None:
    for _ in range(round(seconds * 10)):
        await asyncio.sleep(0.1)
        rig.registry.note_alive(worker_id)


@virtual
async def test_workers_that_fall_silent_together_are_lost_together() -> None:
    rig = await leading()
    workers = [(await rig.worker(1))[0] for _ in range(2 * LOSSES_PER_BATCH + 5)]
    await asyncio.sleep(TTL_MS / 1000 + SLACK_S)
    before = len(rig.log.entries)
    await asyncio.sleep(SLACK_S)
    assert not any(is_registered(rig, worker_id) for worker_id in workers)
    removals = [entry for entry in rig.log.entries if RemoveWorker in kinds(entry)]
    assert 3 <= len(removals) <= 6
    assert len(rig.log.entries) == before


@virtual
async def test_attempts_that_are_overdue_together_are_ended_together() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1_000)
    first = await rig.submit(700, JobSpec("work", timeout_ms=1_000))
    await keep_alive(rig, worker_id, 1.0 + OVERDUE_GRACE_MS / 1000 + 2 * SLACK_S)
    jobs = rig.raft.state.tables.jobs
    assert {jobs[job_id].failures for job_id in range(first, first + 700)} == {1}
    assert sum(FailJobs in kinds(entry) for entry in rig.log.entries) == 2


@virtual
async def test_a_refused_removal_of_a_lost_worker_is_retried() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    rig.log.refusing = True
    await asyncio.sleep(TTL_MS / 1000 + SLACK_S)
    assert is_registered(rig, worker_id)
    rig.log.refusing = False
    await asyncio.sleep(1 + SLACK_S)
    assert not is_registered(rig, worker_id)


@virtual
async def test_a_round_checks_only_workers_whose_ttl_may_have_passed() -> None:
    rig = await leading()
    looked_at = []
    why_lost = rig.detector._why_lost

    def note(session: Session, now_ms: int) -> str:
        looked_at.append(session.worker_id)
        return why_lost(session, now_ms)

    rig.detector._why_lost = note  # type: ignore[method-assign]
    workers = [(await rig.worker(1))[0] for _ in range(20)]
    for _ in range(30):  # nine seconds: every worker's time is up three times
        await asyncio.sleep(0.3)
        for worker_id in workers:
            rig.registry.note_alive(worker_id)
    assert {looked_at.count(worker_id) for worker_id in workers} <= {3, 4, 5}
    assert all(is_registered(rig, worker_id) for worker_id in workers)


def kinds(entry: bytes) -> set[type]:
    return {type(command) for command in decode_batch(entry).commands}


async def stall_commits(rig: Rig, seconds: float) -> None:
    rig.log.held = True
    rig.proposer.tick()
    await asyncio.sleep(seconds)
    rig.log.release()


@virtual
async def test_a_stall_of_the_log_does_not_use_up_the_grace_of_a_cancelled_job() -> None:
    rig = await leading()
    worker_id, _, job_id = await cancelled(rig)
    await stall_commits(rig, 10)
    await keep_alive(rig, worker_id, STOP_GRACE_MS / 1000 - 3)
    assert job_id in rig.raft.state.tables.stopping.by_job
    await keep_alive(rig, worker_id, 3)
    assert not rig.raft.state.tables.stopping.by_job


@virtual
async def test_a_result_that_a_stall_of_the_log_has_held_up_gets_a_new_grace_period() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=4_000))
    await keep_alive(rig, worker_id, 3)
    await stall_commits(rig, 10)
    await keep_alive(rig, worker_id, OVERDUE_GRACE_MS / 1000 - 1)
    assert rig.raft.state.tables.jobs[job_id].failures == 0
    await keep_alive(rig, worker_id, 1 + SLACK_S)
    assert rig.raft.state.tables.jobs[job_id].failures == 1


RETURN_S = 20


async def awaited() -> tuple[Rig, int, int, int]:
    """Loses a worker that may return. Returns its id, a job without retries and another job."""
    rig = Rig()
    detector = failure_detector.FailureDetector(
        rig.raft, rig.proposer, rig.registry, rig.clock, TTL_MS, RETURN_S * 1000
    )
    await rig.lead([rig.dispatcher, detector])
    worker_id, sink = await rig.worker(2)
    last_try = await rig.submit(1, JobSpec("work", max_retries=0))
    other = await rig.submit(1)
    await asyncio.sleep(TTL_MS / 1000 + SLACK_S)
    assert sink.kinds()[-1] == "moved"
    assert rig.registry.held_attempts(worker_id) == {last_try: 1}
    return rig, worker_id, last_try, other


@virtual
async def test_a_job_without_retries_fails_only_if_its_worker_does_not_return_in_time() -> None:
    rig, worker_id, last_try, _ = await awaited()
    await asyncio.sleep(RETURN_S - 1)
    assert is_registered(rig, worker_id)
    await asyncio.sleep(1 + SLACK_S)
    assert not is_registered(rig, worker_id)
    assert list(rig.raft.state.tables.dead) == [last_try]


@virtual
async def test_a_worker_whose_process_has_exited_is_not_awaited_any_longer() -> None:
    rig, worker_id, last_try, _ = await awaited()
    await asyncio.sleep(RETURN_S / 4)
    rig.registry.note_exit(worker_id)
    await asyncio.sleep(SLACK_S)
    assert list(rig.raft.state.tables.dead) == [last_try]


@virtual
async def test_an_awaited_worker_that_returns_has_all_its_attempts_and_is_awaited_again() -> None:
    rig, worker_id, last_try, other = await awaited()
    running = [(last_try, 1), (other, 1)]
    returned = await rig.registry.register(SPEC, worker_id, running, FakeSink(), reclaims=True)
    assert returned == (worker_id, [])
    assert rig.registry.held_attempts(worker_id) == dict(running)
    await asyncio.sleep(TTL_MS / 1000 + SLACK_S)
    assert rig.registry.held_attempts(worker_id) == {last_try: 1}


@virtual
async def test_the_retry_of_an_overdue_attempt_waits_while_its_worker_is_blocked() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))
    for _ in range(3 + OVERDUE_GRACE_MS // 1000):
        await asyncio.sleep(1)
        rig.registry.blocked(worker_id, 1.0)
    assert rig.raft.state.tables.jobs[job_id].failures == 0
    await keep_alive(rig, worker_id, 2 * SLACK_S)
    assert rig.raft.state.tables.jobs[job_id].failures == 1


@virtual
async def test_the_end_of_an_earlier_attempt_does_not_fail_the_current_one() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(2)
    job_id = await rig.submit(1)
    await keep_alive(rig, worker_id, REPORT_GRACE_MS / 1000)
    await rig.registry.release(worker_id, [job_id], [1])
    await asyncio.sleep(0.1)
    rig.detector.end([(job_id, 1)])
    await asyncio.sleep(SLACK_S)
    assert rig.registry.held_attempts(worker_id) == {job_id: 2}


@virtual
async def test_a_restarted_detector_still_watches_the_connected_workers() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    await rig.duties.stopped()
    rig.duties.start()
    await asyncio.sleep(TTL_MS / 1000 + SLACK_S)
    assert not is_registered(rig, worker_id)


@virtual
async def test_a_former_leader_refuses_reports_about_workers() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    await rig.resign()
    with pytest.raises(NotLeader):
        rig.registry.note_exit(worker_id)
    with pytest.raises(NotLeader):
        rig.registry.blocked(worker_id, 1.0)
    with pytest.raises(NotLeader):
        rig.registry.progress(worker_id, [])


@virtual
async def test_a_reelected_leader_gives_a_cancelled_job_a_whole_grace_period() -> None:
    rig = await leading()
    worker_id, _, job_id = await cancelled(rig)
    await rig.resign()
    await asyncio.sleep(STOP_GRACE_MS / 1000)
    await rig.lead([rig.detector])
    await rig.registry.register(SPEC, worker_id, [(job_id, 1)], FakeSink())
    await keep_alive(rig, worker_id, STOP_GRACE_MS / 1000 - 1)
    assert job_id in rig.raft.state.tables.stopping.by_job
    await keep_alive(rig, worker_id, 1 + SLACK_S)
    assert not rig.raft.state.tables.stopping.by_job
