"""Tests the schedule launch fast path: one entry advances time, launches a run and assigns it."""

import asyncio

import pytest
from actor_rig import FakeSink, Rig, virtual

from cluster.actors.schedules import launch_fast_path
from cluster.actors.schedules.launch_fast_path import FastPathLauncher
from cluster.actors.schedules.scheduler import Scheduler
from cluster.actors.time.timekeeper import Timekeeper
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.commands import AssignRun, FireSchedule, PutSchedule
from cluster.machine.stored.jobs.rows import JobSpec

EVERY_MS = 60_000


async def leading() -> Rig:
    rig = Rig()
    on_time = FastPathLauncher(rig.raft, rig.proposer, rig.clock, rig.immediate)
    await rig.lead(
        [
            Timekeeper(rig.raft, rig.proposer, rig.clock, on_time.launch),
            rig.dispatcher,
            Scheduler(rig.raft, rig.proposer, rig.clock),
        ]
    )
    return rig


async def put(rig: Rig, *names: str, overlap: str = "allow_all") -> int:
    """Creates schedules that fire every minute from half a second on. Returns that first time."""
    first_ms = rig.clock.now_ms() + 500
    plan = TimingPlan((Trigger(every_ms=EVERY_MS, anchor_ms=first_ms % EVERY_MS),))
    for name in names:
        command = PutSchedule(
            name, JobSpec("work"), b"null", "", 0, first_ms, False, 0, 0, plan, overlap,
            next_nominal_ms=first_ms,
        )  # fmt: skip
        await rig.proposer.propose(command)
    return first_ms


async def entries_of_the_next_second(rig: Rig) -> int:
    before = len(rig.log.entries)
    await asyncio.sleep(1)
    return len(rig.log.entries) - before


def nominals(rig: Rig) -> list[int]:
    jobs = rig.raft.state.tables.jobs.values()
    return sorted(job.extra.nominal_ms for job in jobs if job.extra is not None)


def is_quiet(sink: FakeSink, jobs: int) -> bool:
    return len(sink.jobs) == len(set(sink.ids())) == jobs


@virtual
async def test_time_launch_and_assignment_share_one_entry() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(5)
    await put(rig, "a", "b")
    assert await entries_of_the_next_second(rig) == 1
    assert is_quiet(sink, jobs=2) and rig.credit(worker_id) == 3


@virtual
async def test_without_a_free_worker_the_run_waits_for_one() -> None:
    rig = await leading()
    _, sink = await rig.worker(1)
    await put(rig, "a", "b")
    assert await entries_of_the_next_second(rig) == 1
    assert is_quiet(sink, jobs=1)
    _, other = await rig.worker(1)
    await asyncio.sleep(0.1)
    assert is_quiet(other, jobs=1)


@virtual
async def test_a_run_that_may_not_start_costs_no_credit() -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(5)
    await put(rig, "a", overlap="skip")
    await asyncio.sleep(1 + 2 * EVERY_MS / 1000)
    assert is_quiet(sink, jobs=1) and rig.credit(worker_id) == 4
    assert [type(command) for command in rig.log.commands()].count(AssignRun) == 1


@virtual
async def test_many_runs_are_left_to_the_scheduler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_fast_path, "TOGETHER_MAX", 2)
    rig = await leading()
    _, sink = await rig.worker(5)
    await put(rig, "a", "b", "c")
    assert await entries_of_the_next_second(rig) == 3
    assert is_quiet(sink, jobs=3)


@pytest.mark.parametrize("committed", [True, False, None], ids=["lost, in the log", "lost", "no"])
@virtual
async def test_a_refused_or_lost_launch_runs_once(committed: bool | None) -> None:
    rig = await leading()
    worker_id, sink = await rig.worker(5)
    first_ms = await put(rig, "a")
    if committed is None:
        rig.log.refusing = True
        await asyncio.sleep(0.6)
        rig.log.refusing = False
    else:
        rig.log.held = True
        await asyncio.sleep(0.6)
        rig.log.lose(committed)
        rig.log.release()
    await asyncio.sleep(2)
    assert nominals(rig) == [first_ms]
    launched = [c for c in rig.log.commands() if isinstance(c, FireSchedule)]
    assert launched
    assert is_quiet(sink, jobs=0 if committed else 1)
    if committed is None:
        assert rig.credit(worker_id) == 4
    else:
        assert "moved" in sink.kinds()  # the worker must reconnect and report its jobs
