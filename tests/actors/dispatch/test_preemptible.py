"""Tests that short jobs go to preemptible workers, and that no job waits while a slot is free."""

import asyncio
import random

import pytest
from actor_rig import SPEC, FakeSink, Rig, virtual
from msgspec.structs import replace

from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.machine.base.command_results import Submitted
from cluster.machine.commands import JobGroup, RemoveWorker, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.jobs.rows import JobSpec, KeySet
from quorate.testing.simulation.virtual_time_loop import run_virtual

USUAL_S = {"short": 60.0, "long": 2_400.0}
STEADY = replace(SPEC, tasks=("short", "long", "new"), labels={"resource.gpu": "9"})
PREEMPTIBLE = replace(STEADY, labels={**STEADY.labels, "preemptible": "true"})


class Known:
    """Fixed run times that stand in for those from the history."""

    def known_s(self, queue: str, name: str) -> float | None:
        return USUAL_S.get(name)

    def reload_if_due(self) -> None:
        """Does nothing, because the run times are fixed."""


async def leading() -> Rig:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    rig.registry.capacity.preemption_costs.run_times = Known()
    return rig


async def submit(
    rig: Rig, name: str, count: int = 1, wants: Wants | None = None, **more: int
) -> int:
    deadline_ms = more.pop("deadline_ms", 0)
    group = JobGroup(JobSpec(name, **more), [b"null"] * count, deadline_ms=deadline_ms)  # type: ignore[arg-type]
    keyed = KeyJobs([KeySet((), wants)], [1] * count) if wants is not None else None
    result = await rig.submissions.submit_command(SubmitJobs([group]), keyed)
    await asyncio.sleep(0.1)
    assert isinstance(result, Submitted)
    return result.first


@pytest.mark.parametrize("wants", [None, Wants((("gpu", AMOUNT_SCALE),))])
def test_only_short_low_risk_jobs_go_to_preemptible_workers(wants: Wants | None) -> None:
    async def go() -> None:
        rig = await leading()
        _, steady = await rig.worker(9, STEADY)
        _, cheap = await rig.worker(9, PREEMPTIBLE)
        await asyncio.sleep(0.1)
        shorts = [await submit(rig, "short", 1, wants) for _ in range(5)]
        others = [
            await submit(rig, "long", 1, wants),
            await submit(rig, "short", 1, wants, priority=1),
            await submit(rig, "short", 1, wants, max_retries=0),
            await submit(rig, "short", 1, wants, deadline_ms=rig.clock.now_ms() + 60_000),
        ]
        assert (cheap.ids(), steady.ids()) == (shorts, others)
        await rig.resign()

    run_virtual(go())


@virtual
async def test_explicit_preferences_override_the_run_time() -> None:
    rig = await leading()
    _, steady = await rig.worker(9, STEADY)
    _, cheap = await rig.worker(9, PREEMPTIBLE)
    long = await submit(rig, "long", 1, Wants(prefers=(("preemptible", "true"),)))
    short = await submit(rig, "short", 1, Wants(prefers=(("preemptible", "false"),)))
    never = await submit(rig, "short", 1, Wants(avoids=(("preemptible", "true"),)))
    assert (cheap.ids(), steady.ids()) == ([long], [short, never])
    await rig.resign()


@pytest.mark.parametrize(("name", "spec"), [("long", PREEMPTIBLE), ("short", STEADY)])
def test_a_job_takes_any_free_worker_rather_than_wait(name: str, spec: object) -> None:
    async def go() -> None:
        rig = await leading()
        sinks = [(await rig.worker(3 * (each is spec), each))[1] for each in (STEADY, PREEMPTIBLE)]
        await submit(rig, name, 2)
        await submit(rig, name)
        assert sum(len(sink.ids()) for sink in sinks) == 3
        await rig.resign()

    run_virtual(go())


@virtual
async def test_jobs_of_one_round_are_swapped_to_suit_the_workers() -> None:
    rig = await leading()
    first = await submit(rig, "long", 2)
    second = await submit(rig, "short", 2)
    cheap, steady = FakeSink(), FakeSink()
    ids = [
        (await rig.registry.register(spec, 0, [], sink))[0]
        for spec, sink in ((PREEMPTIBLE, cheap), (STEADY, steady))
    ]
    for worker_id in ids:  # without an await, so that the next round sees both
        rig.registry.grant(worker_id, 2)
    await asyncio.sleep(0.1)
    assert cheap.ids() == [second, second + 1]
    assert steady.ids() == [first, first + 1]
    await rig.resign()


@virtual
async def test_short_jobs_overtake_a_long_job_only_for_a_limited_time() -> None:
    rig = await leading()
    await rig.worker(0, STEADY)
    worker_id, cheap = await rig.worker(0, PREEMPTIBLE)
    long = await submit(rig, "long")
    soon = await submit(rig, "short")
    await asyncio.sleep(240)  # a tenth of its run time
    late = await submit(rig, "short")
    for _ in range(3):
        rig.registry.grant(worker_id, 1)
        await asyncio.sleep(0.1)
    assert cheap.ids() == [soon, long, late]
    await rig.resign()


class Machine(FakeSink):
    """A simulated worker that runs each job for about its usual time, until it is preempted."""

    def __init__(self, rig: Rig, rng: random.Random) -> None:
        super().__init__()
        self.rig, self.rng = rig, rng
        self.worker_id = self.lost_s = 0
        self.running: dict[int, float] = {}

    async def join(self, labels: dict[str, str]) -> None:
        spec = replace(STEADY, labels=labels)
        self.worker_id, _ = await self.rig.registry.register(spec, 0, [], self)
        self.rig.registry.grant(self.worker_id, 4)

    def send_jobs(self, jobs: AssignedJobs) -> None:
        loop = asyncio.get_running_loop()
        for job in jobs.rows():
            self.running[job.job_id] = loop.time()
            took_s = USUAL_S[job.name] * self.rng.uniform(0.5, 1.5)
            loop.call_later(took_s, self._end, job.job_id, job.attempt)

    def _end(self, job_id: int, attempt: int) -> None:
        if self.running.pop(job_id, None) is not None:
            self.told = asyncio.ensure_future(self._tell(job_id, attempt))

    async def _tell(self, job_id: int, attempt: int) -> None:
        await self.rig.registry.complete(self.worker_id, [job_id], [attempt], None, None)
        if self.worker_id in self.rig.registry.sessions:
            self.rig.registry.grant(self.worker_id, 1)

    async def is_taken_back(self) -> float:
        """Preempts the worker and returns the seconds of work that are lost."""
        now_s, running = asyncio.get_running_loop().time(), self.running
        self.running = {}
        await self.rig.proposer.propose(RemoveWorker(self.worker_id, True, "gone", True))
        return sum(now_s - since_s for since_s in running.values())


async def _lost_s(label: dict[str, str]) -> float:
    """Returns the seconds of work lost if two of four workers are preempted every hour."""
    rig, rng = await leading(), random.Random(7)
    for _ in range(2):
        await Machine(rig, rng).join({})
    lost_s = 0.0
    for _ in range(5):
        cheap = [Machine(rig, rng) for _ in range(2)]
        for machine in cheap:
            await machine.join(label)
        for _ in range(30):
            await submit(rig, "short", 6, max_retries=9)
            await asyncio.sleep(90)
            if rng.random() < 0.2:
                await submit(rig, "long", max_retries=9)
            await asyncio.sleep(30)
        lost_s += sum([await machine.is_taken_back() for machine in cheap])
    await rig.resign()
    return lost_s


def test_labelling_preemptible_workers_halves_the_lost_work() -> None:
    lost_s = []
    for label in ({}, {"preemptible": "true"}):

        async def go(label: dict[str, str] = label) -> None:
            lost_s.append(await _lost_s(label))

        run_virtual(go())
    assert lost_s[1] < lost_s[0] / 2, lost_s
