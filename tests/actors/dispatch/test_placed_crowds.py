"""Tests placement of many jobs with different requirements: no job waits while a matching worker is
free, and jobs that wait for an absent worker cost nothing."""

import asyncio
import random

import pytest
from actor_rig import SPEC, FakeSink, Rig, virtual
from msgspec.structs import replace

from cluster.actors.dispatch import matching
from cluster.actors.dispatch.queues.lanes import Lane
from cluster.machine.commands import CancelJobs, JobGroup, SubmitJobs
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants, meets_requirements
from cluster.machine.stored.jobs.rows import JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.workers.rows import WorkerSpec

HOSTS = 12


def host(number: int, gpus: int = 2) -> WorkerSpec:
    labels = {"host": f"h{number}", "zone": f"z{number % 3}", "resource.gpu": str(gpus)}
    return replace(SPEC, slots=3, queues=("*",), labels=labels)


async def submit(rig: Rig, wishes: list[Wants], queue: str = "default") -> list[int]:
    group = JobGroup(JobSpec("work", queue), [b"null"] * len(wishes))
    keys = KeyJobs([KeySet((), wants) for wants in wishes], [*range(1, len(wishes) + 1)])
    result = await rig.submissions.submit_command(SubmitJobs([group]), keys)
    return list(range(result.first, result.first + result.count))  # type: ignore[union-attr]


def any_wants(rng: random.Random) -> Wants:
    def labels() -> tuple[tuple[str, str], ...]:
        one = ("host", f"h{rng.randrange(HOSTS + 3)}"), ("zone", f"z{rng.randrange(4)}")
        return tuple(rng.sample(one, rng.choice((0, 0, 1, 1, 2))))

    resources = (("gpu", rng.randrange(1, 3 * AMOUNT_SCALE)),) if rng.random() < 0.5 else ()
    return Wants(resources, labels(), labels() if rng.random() < 0.3 else (), labels())


def missed(rig: Rig, *queues: str) -> list[tuple[int, int]]:
    """Returns (job id, worker id) for each ready job in `queues` that a free worker could take."""
    tables, found = rig.raft.state.tables, list[tuple[int, int]]()
    for job in tables.jobs.values():
        wants = tables.job_keys.wants(job.id)
        if job.state != lifecycle.READY or wants is None or job.spec_row.spec.queue not in queues:
            continue
        for session in rig.registry.sessions.values():
            row = tables.workers.get(session.worker_id)
            if row is None or session.pool is None or session.credit <= 0:
                continue
            labels = row.spec.labels
            if meets_requirements(labels, wants) and tables.job_keys.reservations.jobs_that_fit(
                row.id, labels, wants
            ):
                found.append((job.id, row.id))
    return found


class Story:
    """Random events that happen to workers and jobs."""

    def __init__(self, rig: Rig, rng: random.Random) -> None:
        self.rig, self.rng = rig, rng
        self.sinks: dict[int, FakeSink] = {}
        self.told: dict[int, int] = {}
        once = self.come, self.leave, self.say, self.cancel, self.close
        self.moves = [*once, *[self.complete] * 3, *[self.ask] * 2]

    async def come(self) -> None:
        worker_id, sink = await self.rig.worker(3, host(self.rng.randrange(HOSTS)))
        self.sinks[worker_id], self.told[worker_id] = sink, 0

    async def complete(self) -> None:
        """Completes a worker's jobs. Half of the time, it grants the slots before the commit."""
        worker_id = self.rng.choice([*self.sinks])
        new = self.sinks[worker_id].jobs[self.told[worker_id] :]
        self.told[worker_id] += len(new)
        early = len(new) if self.rng.random() < 0.5 else 0
        self.rig.registry.grant(worker_id, early)
        ids, attempts = [job.job_id for job in new], [job.attempt for job in new]
        await self.rig.registry.complete(worker_id, ids, attempts, None, None)
        self.rig.registry.grant(worker_id, len(new) - early)

    async def leave(self) -> None:
        if len(self.sinks) > 2:
            worker_id = self.rng.choice([*self.sinks])
            del self.sinks[worker_id]
            registry = self.rig.registry
            await self.rng.choice((registry.leave, registry.drain))(worker_id)

    async def ask(self) -> None:
        wishes = [any_wants(self.rng) for _ in range(self.rng.choice((1, 5, 30)))]
        await submit(self.rig, wishes, self.rng.choice(("default", "other", "paused", "limited")))

    async def say(self, *, paused: bool | None = None, most: int | None = None) -> None:
        paused = self.rng.random() < 0.5 if paused is None else paused
        most = self.rng.choice((0, 2)) if most is None else most
        await self.rig.proposer.propose(SetControl("queue", "other", paused))
        await self.rig.proposer.propose(SetLimit("queue", "limited", concurrency=most))

    async def close(self) -> None:
        """Toggles whether a random worker is reserved, and so closed to new jobs."""
        session = self.rng.choice([*self.rig.registry.sessions.values()])
        session.is_reserved = not session.is_reserved
        self.rig.registry.update_eligibility(session)
        self.rig.registry.wake()

    async def cancel(self) -> None:
        ids = [*self.rig.raft.state.tables.jobs]
        await self.rig.proposer.propose(CancelJobs(self.rng.sample(ids, min(len(ids), 3))))


@pytest.mark.parametrize("seed", range(12))
def test_no_job_waits_while_a_matching_worker_is_free(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Odd seeds also reduce how much one placement pass may examine."""
    rng = random.Random(seed)
    if seed % 2:
        monkeypatch.setattr(matching, "PASS_BUDGET", 7)

    @virtual
    async def run() -> None:
        rig = Rig()
        await rig.lead([rig.dispatcher])
        story = Story(rig, rng)
        await rig.proposer.propose(SetControl("queue", "paused", paused=True))
        await story.come()
        for _ in range(80):
            await rng.choice(story.moves)()
            pause = rng.choice((0, 0.001, 0.1, 0.1))
            await asyncio.sleep(pause)
            assert pause < 0.1 or not missed(rig, "default")
        await story.say(paused=False, most=0)
        await asyncio.sleep(1)
        assert not missed(rig, "default", "other", "limited")
        assert rig.dispatcher.assigned_total > 10
        await rig.resign()

    run()


@virtual
async def test_jobs_that_wait_for_absent_hosts_are_not_examined_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.worker(50, host(1))
    away = await submit(rig, [Wants(requires=(("host", f"away{n}"),)) for n in range(700)])
    await asyncio.sleep(0.1)
    looked = list[int]()
    head = Lane.head

    def counted(lane: Lane) -> object:
        looked.extend([1] * (lane.wants is not None))
        return head(lane)

    monkeypatch.setattr(Lane, "head", counted)
    for _ in range(5):
        await rig.submit()
    await asyncio.sleep(0.1)
    assert not looked
    back = replace(host(1), labels={"host": "away600"})
    _, sink = await rig.worker(1, back)
    await asyncio.sleep(0.1)
    assert sink.ids() == [away[600]]
    assert len(looked) < 5
    await rig.resign()
