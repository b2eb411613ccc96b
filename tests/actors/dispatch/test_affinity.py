"""Tests sticky queues: jobs with the same key go to the same worker while it has free slots."""

import asyncio
import random
from collections import Counter, defaultdict

import pytest
from actor_rig import FakeSink, Rig, virtual
from dispatch_rig import WORKER, complete, submit

from cluster.actors.dispatch.sticky_routing import OVERTAKE_MS
from cluster.machine.commands import JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet

Workers = dict[int, FakeSink]


async def sticky(workers: int, slots: int) -> tuple[Rig, Workers]:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("queue", "default", sticky_by="customer"))
    return rig, dict([await rig.worker(slots, WORKER) for _ in range(workers)])


def places(sinks: Workers) -> dict[int, int]:
    return {job_id: worker_id for worker_id, sink in sinks.items() for job_id in sink.ids()}


@virtual
async def test_the_same_key_goes_to_the_same_worker() -> None:
    rig, sinks = await sticky(4, 100)
    homes: dict[str, set[int]] = defaultdict(set)
    for _ in range(5):
        names = [f"c{n}" for n in range(20)]
        ids = await submit(rig, names)
        await asyncio.sleep(0.1)
        where = places(sinks)
        for name, job_id in zip(names, ids, strict=True):
            homes[name].add(where[job_id])
    assert all(len(found) == 1 for found in homes.values())
    assert set.union(*homes.values()) == {*sinks}
    await rig.resign()


@virtual
async def test_a_full_worker_holds_up_nobody() -> None:
    """All jobs belong to one customer, yet they are spread over the free slots immediately."""
    rig, sinks = await sticky(3, 10)
    await submit(rig, ["a"] * 25)
    await asyncio.sleep(0.1)
    assert sorted(len(sink.ids()) for sink in sinks.values())[1:] != [0, 0]
    assert sum(len(sink.ids()) for sink in sinks.values()) == 25
    await submit(rig, ["a", "", "b"] * 5)
    await asyncio.sleep(0.1)
    assert [len(sink.ids()) for sink in sinks.values()] == [10] * 3
    assert all(rig.credit(worker_id) == 0 for worker_id in sinks)
    await rig.resign()


@virtual
async def test_with_a_backlog_most_jobs_still_find_their_worker() -> None:
    rig, sinks = await sticky(4, 2)
    rng = random.Random(1)
    names = [f"c{rng.randrange(40)}" for _ in range(600)]
    ids = await submit(rig, names)
    name_of = dict(zip(ids, names, strict=True))
    await worked_off(rig, sinks, len(ids), rng)
    where: dict[str, Counter[int]] = defaultdict(Counter)
    for job_id, worker_id in places(sinks).items():
        where[name_of[job_id]][worker_id] += 1
    at_home = sum(counts.most_common(1)[0][1] for counts in where.values())
    assert at_home > 0.8 * len(ids), at_home
    await rig.resign()


async def worked_off(rig: Rig, sinks: Workers, count: int, rng: random.Random) -> None:
    """Every job runs for about 100 ms."""

    async def run(worker_id: int, sink: FakeSink, job_id: int) -> None:
        await asyncio.sleep(rng.uniform(0.05, 0.15))
        await complete(rig, worker_id, sink, job_id)

    begun: dict[int, asyncio.Task[None]] = {}
    async with asyncio.timeout(600):
        while len(begun) < count:
            await asyncio.sleep(0.005)
            for worker_id, sink in sinks.items():
                for job_id in sink.ids():
                    if job_id not in begun:
                        begun[job_id] = asyncio.create_task(run(worker_id, sink, job_id))
        await asyncio.gather(*begun.values())


@virtual
async def test_other_jobs_overtake_a_sticky_job_only_for_a_limited_time() -> None:
    """The worker of `mine` never has room, and there are always jobs for the other one."""
    rig, sinks = await sticky(2, 1)
    names = [f"c{n}" for n in range(20)]
    home: dict[str, int] = {}
    for name in names:
        (job_id,) = await submit(rig, [name])
        await asyncio.sleep(0.1)
        home[name] = places(sinks)[job_id]
        await complete(rig, home[name], sinks[home[name]], job_id)
        await asyncio.sleep(0.1)
    busy, free = sinks
    mine = next(name for name in names if home[name] == busy)
    other = next(name for name in names if home[name] == free)
    await submit(rig, [mine, other])  # both workers are full from now on
    await asyncio.sleep(0.1)
    waiting = await submit(rig, [mine] * 3)
    await submit(rig, [other] * 100)
    turns = 0
    while sinks[free].ids()[-3:] != waiting:
        await complete(rig, free, sinks[free], sinks[free].ids()[-1])
        await asyncio.sleep(0.5)
        turns += 1
        assert turns < 50, "it waits for ever"
    assert OVERTAKE_MS / 500 <= turns <= OVERTAKE_MS / 500 + 4
    await rig.resign()


@virtual
async def test_jobs_with_placement_requirements_are_sticky_too() -> None:
    rig, sinks = await sticky(4, 50)
    names, keys = [f"c{n}" for n in range(10)] * 3, defaultdict[str, set[int]](set)
    wants = Wants(avoids=(("zone", "us"),))
    for _ in range(2):
        sets = [KeySet((JobKey("customer", name),), wants) for name in names]
        group = JobGroup(JobSpec("work"), [b"null"] * len(names))
        keyed = KeyJobs(sets, list(range(1, len(sets) + 1)))
        result = await rig.submissions.submit_command(SubmitJobs([group]), keyed)
        await asyncio.sleep(0.1)
        for place, name in enumerate(names):
            keys[name].add(places(sinks)[result.first + place])  # type: ignore[union-attr]
    assert all(len(found) == 1 for found in keys.values())
    assert len(set.union(*keys.values())) > 1
    await rig.resign()


@virtual
async def test_only_the_keys_of_a_departed_worker_move() -> None:
    rig, sinks = await sticky(4, 100)
    names = [f"c{n}" for n in range(40)]
    first = dict(zip(names, await submit(rig, names), strict=True))
    await asyncio.sleep(0.1)
    before = places(sinks)
    gone = next(iter(sinks))
    await rig.registry.leave(gone)
    del sinks[gone]
    again = dict(zip(names, await submit(rig, names), strict=True))
    await asyncio.sleep(0.1)
    after = places(sinks)
    for name in names:
        if before[first[name]] != gone:
            assert after[again[name]] == before[first[name]]
    await rig.resign()


@pytest.mark.parametrize("seed", range(5))
def test_no_slot_stays_free_while_a_job_may_start(seed: int) -> None:
    """Jobs arrive and complete in random order. The key c1 is limited to two running jobs."""

    @virtual
    async def check() -> None:
        rng = random.Random(seed)
        rig, sinks = await sticky(3, 3)
        await rig.proposer.propose(SetLimit("key", "customer", "c1", 2))
        jobs, ended = rig.raft.state.tables.jobs, set[int]()
        for _ in range(150):
            running = {i: w for i, w in places(sinks).items() if i not in ended}
            if rng.random() < 0.4:
                names = [f"c{rng.randrange(8)}" for _ in range(rng.randint(1, 6))]
                await submit(rig, names, priority=rng.randint(1, 3))
            elif running:
                job_id = rng.choice([*running])
                await complete(rig, running[job_id], sinks[running[job_id]], job_id)
                ended.add(job_id)
            await asyncio.sleep(rng.choice((0, 0.002, 0.05, 1)))
        await asyncio.sleep(0.1)
        rows = [job for job_id in places(sinks) if (job := jobs.row(job_id)) is not None]
        free = 9 - len(rows)
        assert free == sum(map(rig.credit, sinks))
        keys = rig.raft.state.tables.job_keys
        running_keys = Counter(keys.of(job.id)[0].value for job in rows)
        waiting = Counter(keys.of(job_id)[0].value for job_id in keys.jobs) - running_keys
        assert running_keys["c1"] <= 2
        assert not free or {*waiting} <= {"c1"}
        await rig.resign()

    check()
