"""Tests poison job quarantine: only the job that crashes workers becomes a dead letter."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock

import pytest
from actor_rig import FakeSink, Rig, virtual

from cluster.actors.dispatch import poison_job_quarantine
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.tables import Job
from tests import nightly

SLOTS = 16
RESTART_S = 20.0
PATIENCE_S = 7_200.0  # on virtual time
RETRIES = 9
LOSSES_MAX = 4  # in addition to the crashes that the job's retries cause


class Process(FakeSink):
    """A simulated worker process. Jobs run for a given time, and some of them crash it."""

    def __init__(self, host: Host) -> None:
        super().__init__()
        self.host = host
        self.worker_id = 0
        self.is_up = True

    def send_jobs(self, jobs: AssignedJobs) -> None:
        for job in jobs.rows():
            self.host.begun.append(job.job_id)
            asyncio.get_running_loop().create_task(self._run(job.job_id, job.attempt, job.name))

    async def _run(self, job_id: int, attempt: int, name: str) -> None:
        kills_after_s = self.host.kills_after_s(name, attempt)
        await asyncio.sleep(self.host.runs_s[name] if kills_after_s is None else kills_after_s)
        if not self.is_up:
            return
        if kills_after_s is not None:
            self.host.die()
            return
        self.host.rig.registry.grant(self.worker_id, 1)  # comes with the result, before its commit
        await self.host.rig.registry.complete(self.worker_id, [job_id], [attempt], None, None)


@dataclass
class Host:
    """A machine that restarts its worker `RESTART_S` seconds after each crash."""

    rig: Rig
    runs_s: dict[str, float]
    kills_after_s: Callable[[str, int], float | None]
    deaths: int = 0
    begun: list[int] = field(default_factory=list)
    process: Process | None = None

    async def start(self) -> None:
        process = self.process = Process(self)
        spec = WorkerSpec("w", SLOTS, ("default",), tuple(self.runs_s))
        process.worker_id, _ = await self.rig.registry.register(spec, 0, [], process)
        self.rig.registry.grant(process.worker_id, SLOTS)
        for _ in range(int(PATIENCE_S)):
            if not process.is_up:
                return
            self.rig.registry.note_alive(process.worker_id)
            await asyncio.sleep(1)

    def die(self) -> None:
        assert self.process is not None
        self.process.is_up = False
        self.deaths += 1
        self.rig.registry.disconnected(self.process.worker_id, self.process)
        asyncio.get_running_loop().call_later(RESTART_S, self.restart)

    def restart(self) -> None:
        self.starting = asyncio.get_running_loop().create_task(self.start())


async def cluster(
    hosts: int, runs_s: dict[str, float], kills_after_s: Callable[[str, int], float | None]
) -> tuple[Rig, list[Host]]:
    rig = Rig()
    await rig.lead([rig.dispatcher, rig.detector])
    found = [Host(rig, runs_s, kills_after_s) for _ in range(hosts)]
    for host in found:
        host.restart()
    await asyncio.sleep(1)
    return rig, found


async def all_ended(rig: Rig) -> None:
    for _ in range(int(PATIENCE_S)):
        if not len(rig.raft.state.tables.jobs):
            return
        rig.proposer.tick()
        await asyncio.sleep(1)
    raise AssertionError(f"{len(rig.raft.state.tables.jobs)} jobs never end")


@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("runs_s", nightly.first(2, [0.5, 30.0, 300.0]))
@pytest.mark.parametrize("kills_after_s", [0.0, 1.0, 12.0])
@virtual
async def test_only_the_poison_job_becomes_a_dead_letter(
    hosts: int, runs_s: float, kills_after_s: float
) -> None:
    """This holds although all lost jobs are ready at the same time when a worker returns."""
    rig, machines = await cluster(
        hosts, {"good": runs_s, "bad": 0}, lambda name, _: kills_after_s if name == "bad" else None
    )
    await rig.submit(SLOTS // 2, JobSpec("good"))
    culprit = await rig.submit(1, JobSpec("bad", max_retries=RETRIES))
    await rig.submit(2 * SLOTS, JobSpec("good"))
    await all_ended(rig)
    assert list(rig.raft.state.tables.dead) == [culprit]
    assert sum(host.deaths for host in machines) <= RETRIES + LOSSES_MAX


@pytest.mark.parametrize("hosts", [1, 3])
@virtual
async def test_ten_poison_jobs_in_steady_traffic_fail_no_other_job(hosts: int) -> None:
    rig, _ = await cluster(
        hosts, {"good": 2.0, "bad": 0}, lambda name, _: 5.0 if name == "bad" else None
    )
    first = await rig.submit(10, JobSpec("bad"))
    for _ in range(100):
        await rig.submit(3, JobSpec("good"))
        await asyncio.sleep(1)
    await all_ended(rig)
    assert sorted(rig.raft.state.tables.dead) == list(range(first, first + 10))
    assert rig.raft.state.totals.completed == 300


@virtual
async def test_jobs_that_crash_on_every_second_attempt_cause_no_dead_letters() -> None:
    rig, machines = await cluster(
        1, {"good": 30, "bad": 1}, lambda name, n: 1.0 if name == "bad" and n % 2 else None
    )
    await rig.submit(SLOTS // 2, JobSpec("good"))
    await rig.submit(3, JobSpec("bad"))
    await all_ended(rig)
    assert not list(rig.raft.state.tables.dead)
    assert machines[0].deaths <= LOSSES_MAX


@virtual
async def test_a_machine_that_crashes_every_minute_fails_no_job() -> None:
    """No job causes the crashes, and there is more work than fits between two of them."""
    rig, machines = await cluster(1, {"good": 45.0}, lambda name, _: None)
    await rig.submit(5 * SLOTS, JobSpec("good"))
    for _ in range(60):
        await asyncio.sleep(60 + RESTART_S)
        rig.proposer.tick()
        machines[0].die()
    await all_ended(rig)
    assert not list(rig.raft.state.tables.dead)
    assert rig.raft.state.totals.completed == 5 * SLOTS


@virtual
async def test_a_job_that_runs_longer_than_any_worker_lives_still_ends() -> None:
    rig, machines = await cluster(1, {"good": 90.0}, lambda name, _: None)
    await rig.submit(SLOTS, JobSpec("good"))
    for _ in range(200):
        await asyncio.sleep(60 + RESTART_S)
        rig.proposer.tick()
        machines[0].die()
        if not len(rig.raft.state.tables.jobs):
            break
    assert not len(rig.raft.state.tables.jobs)


@virtual
async def test_no_job_is_blamed_for_workers_that_crash_together() -> None:
    """Each job runs alone on its machine, and all machines repeatedly crash at the same time."""
    rig, machines = await cluster(3, {"good": 45.0}, lambda name, _: None)
    await rig.submit(3, JobSpec("good"))
    for _ in range(10):
        await asyncio.sleep(RESTART_S + 15)
        rig.proposer.tick()
        for machine in machines:
            machine.die()
            await asyncio.sleep(0.1)
    await all_ended(rig)
    assert rig.raft.state.totals.completed == 3


def running(rig: Rig) -> int:
    return sum(len(worker.running) for worker in rig.raft.state.tables.workers.values())


@virtual
async def test_a_suspect_that_outlives_its_losses_makes_room_for_the_next() -> None:
    """Nothing else happens at that moment, so nobody else wakes the dispatcher."""
    rig, machines = await cluster(1, {"good": 600.0}, lambda name, _: None)
    await rig.submit(4, JobSpec("good"))
    for _ in range(2):
        await asyncio.sleep(5)
        machines[0].die()
        await asyncio.sleep(RESTART_S)
    await asyncio.sleep(1)
    assert running(rig) == 1
    await asyncio.sleep(3 * 10)
    assert running(rig) == 4


@virtual
async def test_a_suspect_that_ends_makes_room_at_once() -> None:
    """This holds no matter how long the suspect had run when its workers were lost."""
    rig, (host,) = await cluster(1, {"job": 100.0}, lambda name, _: None)
    await rig.submit(SLOTS, JobSpec("job"))
    for _ in range(2):
        await asyncio.sleep(50)
        host.die()
        await asyncio.sleep(RESTART_S + 2)
    host.runs_s["job"] = 0.01
    before_ms = rig.raft.state.now_ms
    await all_ended(rig)
    assert rig.raft.state.now_ms - before_ms < 110_000  # one of the jobs had already started


@virtual
async def test_quarantine_ends_soon_if_the_crashes_have_another_cause() -> None:
    """The worker crashes a third time while a harmless suspect runs alone on it."""
    rig, machines = await cluster(1, {"good": 600.0}, lambda name, _: None)
    await rig.submit(SLOTS, JobSpec("good"))
    for _ in range(3):
        await asyncio.sleep(5)
        machines[0].die()
        await asyncio.sleep(RESTART_S)
    await asyncio.sleep(1)
    assert running(rig) == 1
    await asyncio.sleep(10)
    assert running(rig) == SLOTS


@virtual
async def test_clearing_other_suspects_does_not_clear_the_poison_job() -> None:
    """The poison job still starts alone after the rest of its group has proved harmless."""
    rig, machines = await cluster(
        1, {"good": 600.0, "bad": 0}, lambda name, _: 5.0 if name == "bad" else None
    )
    await rig.submit(SLOTS - 1, JobSpec("good"))
    culprit = await rig.submit(1, JobSpec("bad"))
    await rig.submit(SLOTS, JobSpec("good"))
    await all_ended(rig)
    assert list(rig.raft.state.tables.dead) == [culprit]
    assert machines[0].deaths == 7


@virtual
async def test_a_suspect_whose_assignment_is_refused_begins_later() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.submit(2)
    for _ in range(2):
        worker_id, sink = await rig.worker(4)
        await asyncio.sleep(0.05)
        assert len(sink.jobs) == 2
        await rig.registry.remove_lost(worker_id, "connection lost")
    worker_id, sink = await rig.worker(0)
    rig.log.refusing = True
    rig.registry.grant(worker_id, 4)
    await asyncio.sleep(0.05)
    assert not sink.jobs
    rig.log.refusing = False
    await asyncio.sleep(0.05)
    assert len(sink.jobs) == 1


def test_lost_jobs_are_scanned_in_bounded_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker may leave 100,000 jobs, and one scan of them all would block the event loop."""
    looked: list[int] = []

    def is_suspect(job: Any) -> bool:
        looked.append(job.id)
        return False

    monkeypatch.setattr(poison_job_quarantine, "SCANNED_AT_ONCE", 2)
    monkeypatch.setattr(poison_job_quarantine, "is_crash_suspect", is_suspect)
    found = poison_job_quarantine.Quarantine(Mock(), Mock(), Mock(), Mock())
    found.note_lost_jobs([Mock(spec=Job, id=n, extra=object()) for n in range(5)])
    for seen in (2, 4, 5, 5):
        found.start_trials()
        assert looked == list(range(seen))
