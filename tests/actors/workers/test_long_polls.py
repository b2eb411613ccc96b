"""Tests the sessions of polling workers: which attempts they keep, lose and hand back."""

import asyncio

import pytest
from actor_rig import SPEC, TTL_MS, Rig, virtual
from msgspec.structs import replace

from cluster.actors.errors import NotLeader
from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.long_polls import PollingWorkers, PollResponse
from cluster.consensus import Role
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.commands import CancelJobs, JobChanges, PutSchedule, TriggerSchedule
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.time.replicated_timers import OVERDUE_GRACE_MS
from cluster.machine.stored.workers.capability_labels import LACKS_ALL_REPORTS, WAKING_LABEL

POLLING = replace(SPEC, protocol="poll")
TTL_S = TTL_MS / 1000


async def polling(**labels: str) -> tuple[Rig, PollingWorkers, int]:
    rig = Rig()
    await rig.lead([Timekeeper(rig.raft, rig.proposer, rig.clock), rig.dispatcher, rig.detector])
    polls = PollingWorkers(rig.raft, rig.registry, rig.clock, TTL_MS)
    return rig, polls, await polls.register(replace(POLLING, labels=labels))


async def fetch(polls: PollingWorkers, worker_id: int, count: int = 1) -> list[tuple[int, int]]:
    return [(job.job_id, job.attempt) for job in (await polls.poll(worker_id, count, 0.5)).jobs]


async def assign_unfetched(rig: Rig, worker_id: int, count: int = 1) -> int:
    """Assigns jobs whose entry commits after the worker's poll has ended. Returns the first id."""
    rig.registry.grant(worker_id, count)
    first = await rig.submit(count)
    await asyncio.sleep(0.05)
    assert len(rig.registry.held_attempts(worker_id)) == count
    return first


def outcomes(rig: Rig, job_id: int) -> list[str]:
    extra = rig.raft.state.tables.jobs[job_id].extra
    return [attempt.outcome for attempt in extra.attempts or ()] if extra else []


@virtual
async def test_a_poll_takes_no_more_than_it_asks_for_and_leaves_no_credit() -> None:
    rig, polls, worker_id = await polling()
    first = await assign_unfetched(rig, worker_id, 3)
    assert await fetch(polls, worker_id, 2) == [(first, 1), (first + 1, 1)]
    assert await fetch(polls, worker_id, 2) == [(first + 2, 1)]
    assert await fetch(polls, worker_id, 2) == []
    later = await rig.submit()
    await asyncio.sleep(0.1)
    assert rig.raft.state.tables.jobs[later].state == lifecycle.READY


@virtual
async def test_a_poll_longer_than_the_ttl_keeps_its_worker_and_its_credit_does_not_grow() -> None:
    rig, polls, worker_id = await polling()
    waiting = asyncio.ensure_future(polls.poll(worker_id, 2, 10 * TTL_S))
    await asyncio.sleep(2 * TTL_S)
    await rig.submit(5)
    assert len((await waiting).jobs) == len(rig.registry.held_attempts(worker_id)) == 2


@virtual
async def test_jobs_for_a_client_that_has_left_go_back_without_a_failure() -> None:
    rig, polls, worker_id = await polling()
    job_id = await assign_unfetched(rig, worker_id)
    assert (await polls.poll(worker_id, 1, 0.5, is_gone=lambda: True)).jobs == []
    assert outcomes(rig, job_id) == ["released"]
    assert await fetch(polls, worker_id) == [(job_id, 2)]


@virtual
async def test_a_lost_worker_is_blamed_only_for_the_jobs_that_it_fetched() -> None:
    rig, polls, worker_id = await polling()
    first = await assign_unfetched(rig, worker_id, 2)
    assert await fetch(polls, worker_id) == [(first, 1)]
    await asyncio.sleep(TTL_S + 0.5)
    assert worker_id not in rig.raft.state.tables.workers
    assert (outcomes(rig, first), outcomes(rig, first + 1)) == (["lost"], ["released"])


@virtual
async def test_a_lost_worker_that_returns_keeps_the_attempts_whose_jobs_still_wait() -> None:
    rig, polls, former_id = await polling()
    first = await rig.submit(2)
    running = await fetch(polls, former_id, 2)
    await asyncio.sleep(TTL_S + 0.5)
    await rig.proposer.propose(CancelJobs([first + 1]))
    worker_id = await polls.register(POLLING, former_id, running)
    assert worker_id != former_id
    assert rig.registry.held_attempts(worker_id) == {first: 1}
    assert (await polls.heartbeat(worker_id, running)).to_cancel == [(first + 1, 1)]
    assert rig.raft.state.tables.jobs[first].failures == 0


@virtual
async def test_a_registration_does_not_take_over_a_worker_that_is_still_registered() -> None:
    rig, polls, worker_id = await polling()
    job_id = await rig.submit()
    running = await fetch(polls, worker_id)
    assert await polls.register(POLLING, worker_id, running) != worker_id
    assert rig.registry.held_attempts(worker_id) == {job_id: 1}


@pytest.mark.parametrize(
    ("labels", "outcome"), [({}, "released"), ({LACKS_ALL_REPORTS: ""}, "failed")]
)
@virtual
async def test_an_attempt_that_heartbeats_omit_is_taken_back_one_ttl_after_its_fetch(
    labels: dict[str, str], outcome: str
) -> None:
    rig, polls, worker_id = await polling(**labels)
    first = await assign_unfetched(rig, worker_id, 3)
    listed, _ = await fetch(polls, worker_id, 2)
    await polls.heartbeat(worker_id, [listed])
    await asyncio.sleep(TTL_S - 0.01)
    await polls.heartbeat(worker_id, [listed])
    assert len(rig.registry.held_attempts(worker_id)) == 3
    await asyncio.sleep(0.02)
    await polls.heartbeat(worker_id, [listed])
    assert [outcomes(rig, first + n) for n in range(3)] == [[], [outcome], ["released"]]
    assert (first + 2, 1) not in await fetch(polls, worker_id, 3)


@virtual
async def test_a_timeout_counts_from_the_moment_at_which_the_job_is_fetched() -> None:
    rig, polls, worker_id = await polling()
    rig.registry.grant(worker_id, 1)
    job_id = await rig.submit(1, JobSpec("work", timeout_ms=1_000))

    async def stay_alive(seconds: int) -> None:
        for _ in range(seconds):
            await asyncio.sleep(1)
            rig.registry.note_alive(worker_id)

    await stay_alive(2 + OVERDUE_GRACE_MS // 1000)
    assert await fetch(polls, worker_id) == [(job_id, 1)]
    await stay_alive(OVERDUE_GRACE_MS // 1000)
    assert outcomes(rig, job_id) == []
    await stay_alive(2)
    assert outcomes(rig, job_id) == ["timeout"]


@virtual
async def test_a_cancelled_attempt_holds_its_slot_until_a_heartbeat_omits_it() -> None:
    rig, polls, worker_id = await polling()
    job_id = await rig.submit()
    running = await fetch(polls, worker_id)
    await rig.proposer.propose(CancelJobs([job_id]))
    for _ in range(2):
        beat = await polls.heartbeat(worker_id, running)
        assert (beat.to_cancel, beat.stopping) == (running, [])
        assert rig.registry.held_attempts(worker_id) == {job_id: 1}
    await polls.heartbeat(worker_id, [])
    assert rig.registry.held_attempts(worker_id) == {}


@virtual
async def test_a_draining_worker_is_told_so_and_gets_no_job() -> None:
    rig, polls, worker_id = await polling()
    assert not (await polls.heartbeat(worker_id, [])).drains
    await rig.registry.drain(worker_id)
    await rig.submit()
    assert await fetch(polls, worker_id) == []
    assert (await polls.heartbeat(worker_id, [])).drains


@virtual
async def test_only_the_leader_serves_polls_and_only_those_of_polling_workers() -> None:
    rig, polls, worker_id = await polling()
    streaming_id, _ = await rig.worker(1)
    with pytest.raises(KeyError):
        await polls.poll(streaming_id, 1, 0)
    waiting = asyncio.ensure_future(polls.poll(worker_id, 1, 60))
    await asyncio.sleep(0.1)
    await rig.resign()
    for request in (waiting, polls.heartbeat(worker_id, [])):
        with pytest.raises(NotLeader):
            await request
    assert rig.registry.sessions == {}


@virtual
async def test_a_new_leader_gives_a_busy_worker_jobs_only_after_its_heartbeat() -> None:
    rig, polls, worker_id = await polling()
    first = await rig.submit(2)
    running = await fetch(polls, worker_id)
    await rig.resign()
    await rig.lead([rig.dispatcher])
    assert await fetch(polls, worker_id) == []
    beats = [await polls.heartbeat(worker_id, running) for _ in range(2)]
    assert [beat.must_resend for beat in beats] == [True, False]
    assert await fetch(polls, worker_id) == [(first + 1, 1)]


@virtual
async def test_a_waiting_poll_ends_at_once_with_a_job_a_lost_client_or_a_new_leader() -> None:
    rig, polls, worker_id = await polling()
    has_left = False

    async def waiting_poll() -> asyncio.Future[PollResponse]:
        poll = asyncio.ensure_future(polls.poll(worker_id, 1, 60, lambda: has_left))
        await asyncio.sleep(0.1)
        assert not poll.done()
        return poll

    poll = await waiting_poll()
    await rig.submit()
    assert len((await asyncio.wait_for(poll, 0.05)).jobs) == 1
    poll = await waiting_poll()
    has_left = True
    polls.wake(worker_id)
    assert (await asyncio.wait_for(poll, 0.05)).jobs == []
    has_left = False
    poll = await waiting_poll()
    rig.log.add_peer("other", "http://other")
    rig.log.become(Role.FOLLOWER, "other")
    with pytest.raises(NotLeader):
        await asyncio.wait_for(poll, 0.05)


@pytest.mark.parametrize("is_polling", [False, True])
@virtual
async def test_a_job_cancelled_before_its_fetch_is_never_sent_and_frees_its_slot(
    is_polling: bool,
) -> None:
    rig, polls, worker_id = await polling()
    job_id = await assign_unfetched(rig, worker_id)
    await rig.proposer.propose(CancelJobs([job_id]))
    if not is_polling:
        await polls.heartbeat(worker_id, [])
        assert rig.registry.held_attempts(worker_id) == {}
    assert await fetch(polls, worker_id) == []
    assert rig.registry.held_attempts(worker_id) == {}


@virtual
async def test_a_heartbeat_asks_only_a_superseded_run_to_stop() -> None:
    rig, polls, worker_id = await polling()
    plan, due_ms = TimingPlan((Trigger(every_ms=60_000),)), rig.raft.now_ms + 60_000
    await rig.proposer.propose(PutSchedule("s", JobSpec("work"), b"null", "", 0, due_ms, plan=plan))
    await rig.proposer.propose(TriggerSchedule("s"))
    await rig.submit()
    run, other = await fetch(polls, worker_id, 2)
    await rig.proposer.propose(TriggerSchedule("s", JobChanges(), "cancel_other"))
    beat = await polls.heartbeat(worker_id, [run, other])
    assert (beat.to_cancel, beat.stopping) == ([], [run])


async def waking() -> tuple[Rig, PollingWorkers, int]:
    return await polling(**{WAKING_LABEL: "true"})


@pytest.mark.parametrize("maximum", [0, 1])
@pytest.mark.parametrize("cause", ["cancellation", "drain"])
@virtual
async def test_an_open_poll_asks_for_a_heartbeat_at_once(maximum: int, cause: str) -> None:
    rig, polls, worker_id = await waking()
    job_id = await rig.submit()
    running = await fetch(polls, worker_id)
    poll = asyncio.ensure_future(polls.poll(worker_id, maximum, 60))
    await asyncio.sleep(0.1)
    if cause == "drain":
        await rig.registry.drain(worker_id)
    else:
        await rig.proposer.propose(CancelJobs([job_id]))
    assert await asyncio.wait_for(poll, 0.05) == PollResponse([], [], heartbeat_now=True)
    beat = await polls.heartbeat(worker_id, running)
    assert (beat.drains, beat.to_cancel) == ((True, []) if cause == "drain" else (False, running))
    with pytest.raises(TimeoutError):  # News comes once, and a draining worker may wait for more.
        await asyncio.wait_for(polls.poll(worker_id, 0, 60), 1)


@virtual
async def test_a_worker_without_waking_gets_no_news() -> None:
    rig, polls, worker_id = await polling()
    job_id = await rig.submit()
    await fetch(polls, worker_id)
    poll = asyncio.ensure_future(polls.poll(worker_id, 1, 2))
    await rig.proposer.propose(CancelJobs([job_id]))
    await asyncio.sleep(1)
    assert not poll.done()
    assert await poll == PollResponse([], [], heartbeat_now=False)


@virtual
async def test_the_poll_for_news_and_the_poll_for_jobs_do_not_disturb_each_other() -> None:
    rig, polls, worker_id = await waking()
    first = await rig.submit()
    assert (await polls.poll(worker_id, 0, 1)).jobs == []
    assert await fetch(polls, worker_id) == [(first, 1)]
    for_jobs = asyncio.ensure_future(polls.poll(worker_id, 1, 60))
    for_news = asyncio.ensure_future(polls.poll(worker_id, 0, 60))
    await asyncio.sleep(0.1)
    await rig.proposer.propose(CancelJobs([first]))
    assert (await asyncio.wait_for(for_news, 0.05)).heartbeat_now
    await polls.poll(worker_id, 0, 60, is_gone=lambda: True)
    second = await rig.submit()
    assert [job.job_id for job in (await asyncio.wait_for(for_jobs, 0.05)).jobs] == [second]


@virtual
async def test_a_new_leader_asks_for_the_heartbeat_that_it_needs() -> None:
    rig, polls, worker_id = await waking()
    poll = asyncio.ensure_future(polls.poll(worker_id, 0, 60))
    await asyncio.sleep(0.1)
    await rig.resign()
    with pytest.raises(NotLeader):
        await asyncio.wait_for(poll, 1)
    await rig.lead([rig.dispatcher])
    assert (await asyncio.wait_for(polls.poll(worker_id, 0, 60), 0.05)).heartbeat_now
