"""Tests fair sharing: no key or tenant waits behind the backlog of another."""

import asyncio
import random
from collections import Counter

import pytest
from actor_rig import Rig, virtual
from dispatch_rig import WORKER, submit

from cluster.machine.commands import CompleteJobs, JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.policy.dispatch.fair_sharing import FairShares


async def worked_off(rig: Rig, names: dict[int, str], run_s: dict[str, float], count: int) -> str:
    """Runs `count` jobs on four slots and returns their owners' names in starting order."""
    worker_id, sink = await rig.worker(4, WORKER)

    async def run(job_id: int, attempt: int) -> None:
        await asyncio.sleep(run_s[names[job_id]])
        await rig.proposer.propose(CompleteJobs(worker_id, [job_id], [attempt]))
        rig.registry.grant(worker_id, 1)

    started, running = 0, set[asyncio.Task[None]]()
    while started < count:
        await asyncio.sleep(0.001)
        for job in sink.jobs[started:]:
            running.add(asyncio.create_task(run(job.job_id, job.attempt)))
        started = len(sink.jobs)
    return "".join(names[job_id] for job_id in sink.ids()[:count])


@virtual
async def test_a_late_key_does_not_wait_for_the_backlog_of_another() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("queue", "default", fair_by="customer"))
    names = dict.fromkeys(await submit(rig, ["a"] * 500), "a")
    names |= dict.fromkeys(await submit(rig, ["b"] * 3), "b")
    order = await worked_off(rig, names, {"a": 0.2, "b": 0.2}, 30)
    assert order[:8].count("b") == 3
    await rig.resign()


@virtual
async def test_running_time_counts_and_weights_are_kept() -> None:
    """a has three times the share of b, and c has jobs that take four times as long."""
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("queue", "default", fair_by="customer"))
    await rig.proposer.propose(SetLimit("key", "customer", "a", weight=3))
    names: dict[int, str] = {}
    for name in "abc":
        names |= dict.fromkeys(await submit(rig, [name] * 2_000), name)
    run_s = {"a": 0.1, "b": 0.1, "c": 0.4}
    started = Counter(await worked_off(rig, names, run_s, 1_500))
    used_s = {name: started[name] * run_s[name] for name in "abc"}
    whole_s = sum(used_s.values())
    for name, share in (("a", 0.6), ("b", 0.2), ("c", 0.2)):
        assert abs(used_s[name] / whole_s - share) < 0.05 * share + 0.01, used_s
    await rig.resign()


def test_an_idle_key_saves_up_no_share() -> None:
    shares = FairShares()
    for job_id in range(100):
        shares.charge(("a", 5), [job_id], 1)
        shares.ended([job_id], 1_000)
    shares.charge(("b", 5), [100], 1)
    assert shares.virtual_time(("b", 5)) >= shares.virtual_time(("a", 5))
    assert shares.burst_size(("b", 5), shares.virtual_time(("a", 5)), 1) <= 2


@pytest.mark.parametrize("seed", range(20))
def test_jobs_that_end_together_are_charged_as_if_they_ended_one_by_one(seed: int) -> None:
    rng, together, apart = random.Random(seed), FairShares(), FairShares()
    running: list[int] = []
    for first in range(0, 2_000, 100):
        who, weight, ids = rng.choice("abc"), rng.randint(1, 4), [*range(first, first + 100)]
        for shares in (together, apart):
            shares.charge((who, 5), ids, weight)
        running += ids
        rng.shuffle(running)
        ended, running = running[:80], running[80:]
        ran_ms = rng.choice([0, 1, 40, 30_000])
        together.ended(ended, ran_ms)
        for job_id in ended:
            apart.ended([job_id], ran_ms)
        for each in "abc":
            assert abs(together.virtual_time((each, 5)) - apart.virtual_time((each, 5))) <= 1
            assert (
                abs(
                    together.burst_size((each, 5), 10**6, 1) - apart.burst_size((each, 5), 10**6, 1)
                )
                <= 1
            )


@pytest.mark.parametrize(("weight", "wanted"), [(0, 30), (4, 60)])
@virtual
async def test_tenants_share_workers(weight: int, wanted: int) -> None:
    """A tenant's share depends neither on its number of queues nor on its jobs' priority."""
    rig = Rig()
    await rig.lead([rig.dispatcher])
    first = Key("first", b"1" * 32, "admin")
    await rig.proposer.propose(OpenAccess(first, b"node"))
    for tenant in ("red", "blue"):
        await rig.proposer.propose(AddKey(Key(tenant, b"2" * 32, "submitter", tenant=tenant)))
    await rig.proposer.propose(SetLimit("tenant", "blue", weight=weight))
    names: dict[int, str] = {}
    for name, queues, priority in (
        ("r", [f"red.{n}" for n in range(4)], 1),
        ("b", ["blue.mail"], 5),
        ("-", ["mail.high"], 5),  # belongs to no tenant, despite the dot
    ):
        for queue in queues:
            group = JobGroup(JobSpec("work", queue, priority=priority), [b"null"] * 100)
            result = await rig.proposer.propose(SubmitJobs([group]))
            ids = range(result.first, result.first + result.count)  # type: ignore[union-attr]
            names |= dict.fromkeys(ids, name)
    order = await worked_off(rig, names, dict.fromkeys("rb-", 0.2), 90)
    for name, share in (("b", wanted), ("r", (90 - wanted) / 2), ("-", (90 - wanted) / 2)):
        assert abs(order.count(name) - share) <= 5, order
    await rig.resign()
