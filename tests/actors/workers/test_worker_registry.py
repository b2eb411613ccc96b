"""Tests the worker registry: registration, reconciling running attempts, and applying results."""

import asyncio

import pytest
from actor_rig import GRACE_MS, SPEC, FakeSink, Rig, virtual
from msgspec.structs import replace

from cluster.actors.errors import NotLeader
from cluster.actors.proposals.proposer import QUEUE_WAIT_S
from cluster.actors.workers import registry as registry_module
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.registry import REDIRECT_DELAY_S
from cluster.actors.workers.release_limit import RELEASES_MAX
from cluster.consensus import PeerStatus, Role
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.commands import (
    CancelJobs,
    DrainWorker,
    FailByOutage,
    FailJobs,
    JobChanges,
    PutSchedule,
    RemoveWorker,
    TriggerSchedule,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec, RetrySpec
from cluster.machine.stored.limits.commands import SetLimit


async def leading() -> Rig:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    return rig


async def running(
    rig: Rig, count: int = 1, spec: JobSpec | None = None
) -> tuple[int, FakeSink, int]:
    """A worker that was sent `count` jobs; returns its id, its sink and the first job's id."""
    worker_id, sink = await rig.worker(count)
    first = await rig.submit(count, spec)
    await asyncio.sleep(0.05)
    assert len(sink.jobs) == count
    return worker_id, sink, first


@virtual
async def test_a_known_worker_keeps_its_id_without_a_log_entry() -> None:
    rig = await leading()
    worker_id, old = await rig.worker(1)
    before = len(rig.log.entries)
    new = FakeSink()
    assert await rig.registry.register(SPEC, worker_id, [], new) == (worker_id, [])
    assert len(rig.log.entries) == before
    assert old.kinds() == ["moved"]
    assert rig.credit(worker_id) == 0


@virtual
async def test_a_replaced_leader_refuses_a_registration_instead_of_dropping_attempts() -> None:
    """An attempt that this leader does not know may have been assigned by its successor."""
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    rig.log.was_replaced = True
    new = FakeSink()
    with pytest.raises(NotLeader):
        await rig.registry.register(SPEC, worker_id, [(7, 1)], new)
    assert new.kinds() == []


@virtual
async def test_an_unknown_worker_gets_a_new_id_and_is_told_to_stop_everything() -> None:
    rig = await leading()
    worker_id, drop = await rig.registry.register(SPEC, 99, [(1, 1), (2, 1)], FakeSink())
    assert worker_id == 1
    assert drop == [(1, 1), (2, 1)]


@virtual
async def test_jobs_that_a_reconnecting_worker_does_not_report_are_released() -> None:
    rig = await leading()
    worker_id, _, first = await running(rig, 2)
    await rig.registry.register(SPEC, worker_id, [(first, 1)], FakeSink())
    jobs = rig.raft.state.tables.jobs
    assert jobs[first].state == lifecycle.RUNNING
    assert (jobs[first + 1].state, jobs[first + 1].failures) == (lifecycle.READY, 0)


@virtual
async def test_reporting_a_stale_and_a_current_attempt_drops_only_the_stale_one() -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    await rig.registry.release(worker_id, [job_id], [1])
    rig.registry.grant(worker_id, 1)
    await asyncio.sleep(0.05)
    assert rig.registry.held_attempts(worker_id) == {job_id: 2}
    _, drop = await rig.registry.register(SPEC, worker_id, [(job_id, 2), (job_id, 1)], FakeSink())
    assert drop == [(job_id, 1)]
    assert rig.registry.held_attempts(worker_id) == {job_id: 2}


@virtual
async def test_a_job_cancelled_during_registration_is_asked_to_stop() -> None:
    rig = await leading()
    worker_id, old, first = await running(rig, 2)
    rig.registry.disconnected(worker_id, old)
    rig.log.held = True
    new = FakeSink()
    registering = asyncio.ensure_future(
        rig.registry.register(SPEC, worker_id, [(first, 1)], new)  # the other job is missing
    )
    await asyncio.sleep(0.01)
    rig.proposer.propose(CancelJobs([first]))
    await asyncio.sleep(0.01)
    rig.log.release()
    _, drop = await registering
    assert drop == []
    assert new.events == [("stop", [(first, 1)])]  # the leader waits for the attempt to end


@virtual
async def test_leadership_lost_while_registering_leaves_no_session_behind() -> None:
    rig = await leading()
    rig.log.held = True
    registering = asyncio.ensure_future(rig.registry.register(SPEC, 0, [], FakeSink()))
    await asyncio.sleep(0.01)
    rig.log.commit()
    rig.log.become(Role.FOLLOWER)  # before the registration gets to run
    with pytest.raises(NotLeader):
        await registering
    assert rig.registry.sessions == {}


@virtual
async def test_losing_leadership_sends_every_worker_away() -> None:
    rig = await leading()
    _, sink = await rig.worker(1)
    await rig.resign()
    assert rig.registry.sessions == {}
    await asyncio.sleep(REDIRECT_DELAY_S)
    assert sink.events == [("moved", None)]  # no leader is known, so the worker has to search


@virtual
async def test_workers_are_told_who_leads_as_soon_as_that_is_known() -> None:
    rig = await leading()
    _, sink = await rig.worker(1)
    await rig.resign()
    assert sink.events == []
    rig.log.peers = lambda: [PeerStatus("n2", True, {"http": "n2:8000"}, 0, None)]
    rig.log.leader_id = "n2"
    rig.log.on_role(Role.FOLLOWER, 2, "n2")
    assert sink.events == [("moved", "http://n2:8000")]
    await asyncio.sleep(2 * REDIRECT_DELAY_S)
    assert len(sink.events) == 1


@virtual
async def test_a_drain_ordered_while_the_worker_was_away_reaches_it_when_it_is_back() -> None:
    rig = await leading()
    worker_id, old = await rig.worker(1)
    rig.registry.disconnected(worker_id, old)
    await rig.proposer.propose(DrainWorker(worker_id))
    new = FakeSink()
    await rig.registry.register(SPEC, worker_id, [], new)
    assert new.events == []
    await asyncio.sleep(0)
    assert new.kinds() == ["drain"]
    assert rig.raft.state.tables.workers[worker_id].draining


async def replaced_by_the_next(rig: Rig) -> tuple[int, FakeSink, int]:
    """Starts a run and supersedes it with `cancel_other`. Returns its worker, sink and job id."""
    spec, plan = JobSpec("work"), TimingPlan((Trigger("* * * * *"),))
    put = PutSchedule("s", spec, b"null", "", 0, 1 << 50, plan=plan)
    await rig.proposer.propose(put)
    worker_id, sink = await rig.worker(2)
    await rig.proposer.propose(TriggerSchedule("s"))
    await asyncio.sleep(0.05)
    await rig.proposer.propose(TriggerSchedule("s", JobChanges(), "cancel_other"))
    await asyncio.sleep(0.05)
    return worker_id, sink, sink.jobs[0].job_id


@virtual
async def test_a_superseded_run_is_asked_to_stop_and_the_next_run_waits_for_it() -> None:
    rig = await leading()
    worker_id, sink, job_id = await replaced_by_the_next(rig)
    assert sink.events[1:] == [("stop", [(job_id, 1)])]
    await rig.registry.fail(worker_id, [AttemptError(job_id, 1, "cancelled", "stopped", False)])
    await asyncio.sleep(0.05)
    assert job_id not in rig.raft.state.tables.jobs
    assert rig.raft.state.totals.cancelled == 1
    assert sink.ids() == [job_id, job_id + 1]


@virtual
async def test_a_worker_that_comes_back_is_asked_to_stop_again() -> None:
    rig = await leading()
    worker_id, _, job_id = await replaced_by_the_next(rig)
    new = FakeSink()
    await rig.registry.register(SPEC, worker_id, [(job_id, 1)], new)
    await asyncio.sleep(0.01)
    assert new.events == [("stop", [(job_id, 1)])]


@virtual
async def test_a_run_that_never_reached_its_worker_ends_instead_of_coming_back() -> None:
    rig = await leading()
    worker_id, _, job_id = await replaced_by_the_next(rig)
    await rig.registry.register(SPEC, worker_id, [], FakeSink())
    await asyncio.sleep(0.05)
    assert job_id not in rig.raft.state.tables.jobs


@virtual
async def test_an_old_connection_that_breaks_does_not_touch_the_new_one() -> None:
    rig = await leading()
    worker_id, old = await rig.worker(1)
    await rig.registry.register(SPEC, worker_id, [], FakeSink())
    rig.registry.grant(worker_id, 3)
    rig.registry.disconnected(worker_id, old)
    assert rig.registry.is_connected(worker_id)
    assert rig.credit(worker_id) == 3


@virtual
async def test_a_late_result_is_refused_by_its_attempt() -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    await rig.registry.release(worker_id, [job_id], [1])
    rig.registry.grant(worker_id, 1)
    await asyncio.sleep(0.05)
    assert await rig.registry.complete(worker_id, [job_id], [1], [b"1"], None) == [job_id]
    assert await rig.registry.complete(worker_id, [job_id], [2], [b"2"], None) == []


@virtual
async def test_a_failure_is_retried_when_its_policy_says_so_and_then_final() -> None:
    rig = await leading()
    spec = JobSpec("work", max_retries=1, retry=RetrySpec("fixed", 1_000, 1_000, False))
    worker_id, _, job_id = await running(rig, 1, spec)
    await rig.registry.fail(worker_id, [AttemptError(job_id, 1, "Boom", "one")])
    job = rig.raft.state.tables.jobs[job_id]
    assert job.run_at_ms == rig.raft.state.now_ms + 1_000
    rig.clock.jump(2_000)
    rig.registry.grant(worker_id, 1)
    await rig.submit(1, JobSpec("else"))  # time passes in the log
    await asyncio.sleep(0.05)
    await rig.registry.fail(worker_id, [AttemptError(job_id, 2, "Boom", "two")])
    assert job_id in rig.raft.state.tables.dead


@virtual
async def test_a_workers_retry_after_overrides_the_retry_policy() -> None:
    rig = await leading()
    spec = JobSpec("work", max_retries=1, retry=RetrySpec("fixed", 1_000, 1_000, False))
    worker_id, _, job_id = await running(rig, 1, spec)
    error = AttemptError(job_id, 1, "HttpFailed", "429", retry_after_ms=30_000)
    await rig.registry.fail(worker_id, [error])
    assert rig.raft.state.tables.jobs[job_id].run_at_ms == rig.raft.state.now_ms + 30_000


@virtual
async def test_a_non_retryable_failure_is_final() -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    await rig.registry.fail(worker_id, [AttemptError(job_id, 1, "Bad", "payload", retryable=False)])
    assert job_id in rig.raft.state.tables.dead


@virtual
async def test_progress_of_a_stale_attempt_is_refused() -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    assert rig.registry.progress(worker_id, [(job_id, 1, 0.5, "half")]) == []
    assert rig.registry.progress(worker_id, [(job_id, 2, 0.6, None)]) == [job_id]
    assert rig.live.progress(job_id) == (0.5, "half")


@virtual
async def test_only_the_worker_that_runs_a_job_may_report_progress_and_logs() -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    other_id, _ = await rig.worker(1)
    assert rig.registry.progress(other_id, [(job_id, 1, 0.9, "not mine")]) == [job_id]
    rig.registry.log(other_id, [(job_id, 1, "not mine", False)])
    assert rig.live.progress(job_id) is None
    assert rig.live.log_text(job_id) == []
    rig.registry.log(worker_id, [(job_id, 1, "mine", False)])
    assert rig.live.log_text(job_id) == [(1, "mine")]
    assert (
        rig.registry.progress(0, [(job_id, 1, 0.5, None)]) == []
    )  # reports over HTTP carry no worker id


@virtual
async def test_the_live_log_of_a_lost_attempt_is_stored_with_the_attempt() -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    for text, is_all in (("said to another leader", False), ("one", True), ("two", False)):
        rig.registry.log(worker_id, [(job_id, 1, text, is_all)])
    await rig.registry.remove_lost(worker_id, "no heartbeat")
    job = rig.raft.state.tables.jobs[job_id]
    assert job.extra is not None
    (attempt,) = job.extra.attempts or ()
    assert (attempt.outcome, attempt.log) == ("lost", "one\ntwo")
    assert attempt.error_message == f"worker w{worker_id} was lost: no heartbeat"
    assert worker_id not in rig.raft.state.tables.workers
    assert rig.live.log_text(job_id) == []  # the text is in the replicated state now


@virtual
async def test_jobs_that_lost_two_workers_together_are_not_all_blamed_for_it() -> None:
    """One of the jobs may be the cause, so each is then run without the others."""
    rig = await leading()
    jobs, said = rig.raft.state.tables.jobs, "its last words"
    worker_id, _, first = await running(rig, 3)
    await rig.registry.remove_lost(worker_id, "connection lost")
    worker_id, sink = await rig.worker(3)
    await asyncio.sleep(0.05)
    assert len(sink.jobs) == 3
    rig.registry.log(worker_id, [(first, 2, said, False)])
    await rig.registry.remove_lost(worker_id, "connection lost")
    assert [jobs[first + n].failures for n in range(3)] == [0, 0, 0]
    await asyncio.sleep(GRACE_MS / 1000)
    for _ in range(3 * (1 + JobSpec("").max_retries)):  # each job gets all of its retries
        assert jobs
        worker_id, sink = await rig.worker(4)
        await asyncio.sleep(10)
        rig.proposer.tick()
        await asyncio.sleep(GRACE_MS / 1000)
        assert len(sink.jobs) == 1
        rig.registry.note_exit(worker_id)  # Otherwise a last attempt would wait for the worker.
        await rig.registry.remove_lost(worker_id, "connection lost")
    assert not jobs


@virtual
async def test_a_job_that_blocked_its_worker_clears_other_jobs_of_blame() -> None:
    rig = await leading()
    worker_id, _, first = await running(rig, 2)
    assert rig.registry.blocked(worker_id, 30.0)
    told = AttemptError(first, 1, "timeout", "it held up its worker", False, None)
    assert await rig.registry.fail(worker_id, [told]) == []
    await rig.registry.remove_lost(worker_id, "connection lost")
    neighbour = rig.raft.state.tables.jobs[first + 1]
    assert (neighbour.state, neighbour.failures) == (lifecycle.READY, 0)


@virtual
@pytest.mark.parametrize("fraction", [50.0, -0.1, float("nan")])
async def test_an_invalid_progress_fraction_is_dropped(fraction: float) -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    rig.registry.progress(worker_id, [(job_id, 1, fraction, "half")])
    assert rig.live.progress(job_id) == (None, "half")


@pytest.mark.parametrize(
    ("error_type", "timeout_ms", "retry_after_ms", "is_retried"),
    [
        ("Boom", 0, 9_000, True),
        ("Boom", 0, 10_000, False),
        ("timeout", 9_000, 0, True),
        ("timeout", 10_000, 0, False),
        ("timeout", 0, 0, False),
    ],
)
@virtual
async def test_a_job_is_not_retried_at_or_after_its_deadline(
    error_type: str, timeout_ms: int, retry_after_ms: int, is_retried: bool
) -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    spec = JobSpec("work", timeout_ms=timeout_ms)
    job_id = await rig.submit(1, spec, deadline_ms=rig.clock.now_ms() + 10_000)
    await asyncio.sleep(0.05)
    error = AttemptError(job_id, 1, error_type, "", retry_after_ms=retry_after_ms)
    await rig.registry.fail(worker_id, [error])
    assert (job_id not in rig.raft.state.tables.dead) == is_retried


@pytest.mark.parametrize(("asked_ms", "delay_ms"), [(None, 100), (0, 100), (5_000, 5_000)])
@virtual
async def test_a_postponement_has_a_minimum_delay_and_uses_no_retry(
    asked_ms: int | None, delay_ms: int
) -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig, 1, JobSpec("work", max_retries=0))
    error = AttemptError(job_id, 1, "retry_later", "", retry_after_ms=asked_ms, postpones=True)
    await rig.registry.fail(worker_id, [error])
    job = rig.raft.state.tables.jobs[job_id]
    assert (job.run_at_ms - rig.raft.state.now_ms, job.failures) == (delay_ms, 0)


@virtual
async def test_the_end_of_a_job_is_estimated_from_its_first_report_on() -> None:
    live, estimates = Rig().live, []
    for fraction, at_ms in ((0.5, 1_000), (0.6, 2_000), (0.75, 3_000), (1, 4_000), (0, 5_000)):
        live.set_progress(1, fraction, None, at_ms)
        estimates.append(live.ends_ms(1))
        assert live.progress(1) == (fraction, None)
    assert estimates == [0, 6_000, 5_000, 4_000, 0]


@virtual
async def test_a_worker_that_is_removed_while_it_reconnects_gets_no_session() -> None:
    rig = await leading()
    worker_id, _, _ = await running(rig)
    rig.log.held = True
    rig.proposer.propose(RemoveWorker(worker_id, True))
    registering = asyncio.ensure_future(rig.registry.register(SPEC, worker_id, [], FakeSink()))
    await asyncio.sleep(0.05)
    rig.log.release()
    with pytest.raises(NotLeader):
        await registering
    assert rig.registry.sessions == {}


@virtual
async def test_of_two_overlapping_registrations_the_later_one_gets_the_jobs() -> None:
    rig = await leading()
    worker_id, _, job_id = await running(rig)
    rig.log.held = True
    earlier_sink, later_sink = FakeSink(), FakeSink()
    earlier = asyncio.ensure_future(rig.registry.register(SPEC, worker_id, [], earlier_sink))
    await asyncio.sleep(0.05)
    later = asyncio.ensure_future(rig.registry.register(SPEC, worker_id, [], later_sink))
    await asyncio.sleep(0.05)
    rig.log.release()
    with pytest.raises(NotLeader):
        await earlier
    assert await later == (worker_id, [])
    rig.registry.grant(worker_id, 1)
    await asyncio.sleep(0.05)
    assert (earlier_sink.events, later_sink.events) == ([], [("jobs", [(job_id, 2)])])


@virtual
async def test_a_registration_checks_every_part_of_a_long_list_of_attempts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(registry_module, "AT_ONCE", 2)
    rig = await leading()
    worker_id, _, first = await running(rig, 5)
    listed = [(first + n, 1) for n in (0, 1, 2, 4)]
    _, drop = await rig.registry.register(SPEC, worker_id, [*listed, (999, 1)], FakeSink())
    assert drop == [(999, 1)]
    assert rig.registry.held_attempts(worker_id) == dict(listed)


@virtual
async def test_a_worker_that_returns_with_other_tasks_keeps_its_id_and_gets_those_tasks() -> None:
    rig = await leading()
    worker_id, _ = await rig.worker(1)
    sink, changed = FakeSink(), replace(SPEC, tasks=("other",))
    assert await rig.registry.register(changed, worker_id, [], sink) == (worker_id, [])
    rig.registry.grant(worker_id, 2)
    await rig.submit(1)
    other = await rig.submit(1, JobSpec("other"))
    await asyncio.sleep(0.05)
    assert sink.ids() == [other]


@virtual
async def test_all_connected_workers_can_be_sent_to_look_for_their_leader() -> None:
    rig = await leading()
    away_id, away = await rig.worker(1)
    _, connected = await rig.worker(1)
    rig.registry.disconnected(away_id, away)
    rig.registry.disconnect_all()
    assert (away.events, connected.events) == ([], [("moved", None)])


@virtual
async def test_a_job_that_is_released_too_often_in_a_row_uses_a_retry() -> None:
    rig = await leading()
    worker_id, sink, job_id = await running(rig)
    for attempt in range(1, RELEASES_MAX + 2):
        assert sink.jobs[-1].attempt == attempt
        assert rig.raft.state.tables.jobs[job_id].failures == 0
        assert await rig.registry.release(worker_id, [job_id], [attempt]) == []
        rig.registry.grant(worker_id, 1)
        await asyncio.sleep(0.01)
    assert rig.raft.state.tables.jobs[job_id].failures == 1


@virtual
async def test_releases_by_workers_that_are_replaced_use_no_retry() -> None:
    rig = await leading()
    job_id = await rig.submit(1)
    for attempt in range(1, RELEASES_MAX + 3):
        worker_id, _ = await rig.worker(1)
        await asyncio.sleep(0.01)
        await rig.registry.drain(worker_id)
        assert await rig.registry.release(worker_id, [job_id], [attempt]) == []
    assert rig.raft.state.tables.jobs[job_id].failures == 0


@virtual
async def test_results_and_a_goodbye_outlast_a_stall_of_the_log() -> None:
    rig = await leading()
    worker_id, _, first = await running(rig, 3)
    leaving_id, _ = await rig.worker(0)
    await rig.stall()
    reports = asyncio.gather(
        rig.registry.complete(worker_id, [first], [1], None, None),
        rig.registry.fail(worker_id, [AttemptError(first + 1, 1, "E", "")]),
        rig.registry.release(worker_id, [first + 2], [1]),
        rig.registry.leave(leaving_id),
    )
    await asyncio.sleep(3 * QUEUE_WAIT_S)
    rig.log.release()
    assert await reports == [[], [], [], True]
    assert rig.registry.held_attempts(worker_id) == {}


@virtual
async def test_credit_ends_with_the_connection_that_granted_it() -> None:
    rig = await leading()
    broken_id, broken = await rig.worker(5)
    replaced_id, _ = await rig.worker(5)
    removed_id, _ = await rig.worker(5)
    rig.registry.disconnected(broken_id, broken)
    await rig.registry.register(SPEC, replaced_id, [], FakeSink())
    await rig.registry.leave(removed_id)
    assert rig.credit(broken_id) == 0
    assert await stays_unassigned(rig)
    await rig.worker(5)
    await asyncio.sleep(0.05)
    await rig.resign()
    await rig.lead([rig.dispatcher])
    assert await stays_unassigned(rig)


async def stays_unassigned(rig: Rig) -> bool:
    """Submits a job, and returns whether no assignment is even proposed."""
    await rig.submit()
    before = len(rig.log.entries)
    await asyncio.sleep(0.1)
    return len(rig.log.entries) == before


@virtual
async def test_a_worker_that_comes_back_is_asked_to_stop_exactly_its_superseded_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(registry_module, "AT_ONCE", 1)
    rig = await leading()
    worker_id, _, superseded = await replaced_by_the_next(rig)
    rig.registry.grant(worker_id, 2)
    cancelled = await rig.submit(2)
    await asyncio.sleep(0.05)
    await rig.proposer.propose(CancelJobs([cancelled]))
    attempts = [(job_id, 1) for job_id in (superseded, cancelled, cancelled + 1)]
    new = FakeSink()
    await rig.registry.register(SPEC, worker_id, attempts, new)
    await asyncio.sleep(0.01)
    assert new.events == [("stop", [(cancelled, 1)]), ("stop", [(superseded, 1)])]


@virtual
async def test_a_failure_keeps_its_log_and_later_live_reports_are_refused() -> None:
    rig = await leading()
    worker_id, _, first = await running(rig, 2)
    failure = AttemptError(first, 1, "E", "", log="failed")
    postponement = AttemptError(first + 1, 1, "", "", log="postponed", postpones=True)
    await rig.registry.fail(worker_id, [failure, postponement])
    jobs = rig.raft.state.tables.jobs
    assert [jobs[first + n].extra.attempts[0].log for n in range(2)] == ["failed", "postponed"]
    assert rig.registry.log(0, [(first, 1, "late", False)]) == [first]
    assert rig.registry.progress(0, [(first, 1, 0.5, None)]) == [first]


@virtual
async def test_only_retryable_outage_errors_count_towards_a_circuit_breaker() -> None:
    rig = await leading()
    await rig.proposer.propose(SetLimit("task", "work", breaker=5))
    worker_id, _, first = await running(rig, 3)
    errors = [
        AttemptError(first, 1, "ConnectionError", ""),
        AttemptError(first + 1, 1, "ConnectionError", "", retryable=False),
        AttemptError(first + 2, 1, "ValueError", ""),
    ]
    await rig.registry.fail(worker_id, errors)
    failed = {
        type(command): [failure.job_id for failure in command.failures]
        for command in rig.log.commands()[-2:]
    }
    assert failed == {FailByOutage: [first], FailJobs: [first + 1, first + 2]}


@pytest.mark.parametrize(
    ("error_type", "max_retries", "opens", "runs_again"),
    [
        ("HTTPError", 0, True, False),
        ("HTTPError", 1, True, True),
        ("RateLimitError", 0, True, False),
    ],
)
@virtual
async def test_an_outage_does_not_repeat_a_job_without_retries(
    error_type: str, max_retries: int, opens: bool, runs_again: bool
) -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("task", "work", breaker=1))
    worker_id, _, job_id = await running(rig, spec=JobSpec("work", max_retries=max_retries))
    await rig.registry.fail(worker_id, [AttemptError(job_id, 1, error_type, "", is_outage=True)])
    tables = rig.raft.state.tables
    assert bool(tables.breakers.open) == opens
    assert (tables.jobs.get(job_id) is not None) == runs_again


@pytest.mark.parametrize(
    ("apart_ms", "failures"), [(GRACE_MS // 2 - 10, 0), (GRACE_MS // 2 + 10, 1)]
)
@pytest.mark.parametrize("is_other_removed", [False, True])
@virtual
async def test_a_job_is_not_blamed_if_another_worker_was_lost_at_the_same_time(
    apart_ms: int, failures: int, is_other_removed: bool
) -> None:
    rig = await leading()
    other_id, other = await rig.worker(0)
    worker_id, sink, job_id = await running(rig)
    rig.registry.disconnected(other_id, other)
    await asyncio.sleep(apart_ms / 1000)
    rig.registry.disconnected(worker_id, sink)
    if is_other_removed:
        await rig.registry.remove_lost(other_id, "connection lost")
    await rig.registry.remove_lost(worker_id, "connection lost")
    assert rig.raft.state.tables.jobs[job_id].failures == failures
