"""Tests that a job gets a slot and all its limits together, and what that costs other jobs."""

import asyncio

import pytest
from actor_rig import virtual
from busy_site import Site

from cluster.machine.commands import CancelJobs, SetLimit
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.queues.commands import SetControl

API = SetLimit("key", "api", concurrency=1)
DB = SetLimit("key", "db", concurrency=1)
HOUR_S = 3_600


def streaming(*limits: SetLimit) -> Site:
    return Site(*limits, is_streaming=True)


async def starts_in(site: Site, seconds: float):
    site.starts.clear()
    await asyncio.sleep(seconds)
    return site.starts


@pytest.mark.parametrize("customers", [1, 6])
@virtual
async def test_a_rate_saves_up_for_a_costly_urgent_job(customers) -> None:
    async with streaming(SetLimit("key", "api", rate=rate_of(60_000, 60_000, 0))) as site:
        await site.worker(16)
        for number in range(customers):
            await site.submit(f"bulk{number}", 100, 0.1, api="x", cost=500, priority=8)
        await asyncio.sleep(5)
        await site.submit("urgent", 1, api="x", cost=600, priority=1)
        assert next(iter(await starts_in(site, 0.7))) == "urgent"


@pytest.mark.parametrize(
    "limit",
    [API, SetLimit("task", "work", concurrency=1), SetLimit("tenant", "red", concurrency=1)],
)
@pytest.mark.parametrize("seconds", [4, 20])
@virtual
async def test_urgent_jobs_on_a_busy_pool_win_a_limit_from_an_idle_pool(limit, seconds) -> None:
    async with streaming(limit) as site:
        await site.submit("bulk", 100, seconds, api="x", queue="red.idle", priority=8)
        await site.submit("other", 500, 7, name="other")
        await site.worker(4, "red.idle")
        await site.worker(4, "default", "red.busy", task="work other")
        await site.submit("urgent", 100, seconds, api="x", queue="red.busy", priority=1)
        starts = await starts_in(site, 30 * seconds)
        assert starts["urgent"] >= 22
        assert starts["bulk"] <= 4


@pytest.mark.parametrize("slots", [1, 4])
@pytest.mark.parametrize("party", ["urgent", "failing"])
@virtual
async def test_the_end_of_a_job_frees_its_slot_and_its_limit_together(slots, party) -> None:
    async with streaming(API) as site:
        await site.submit(party, 150, api="x", priority=1)
        await site.submit("slow", 50, 20, priority=8)
        await site.worker(slots)
        assert (await starts_in(site, 120))[party] >= 115


@pytest.mark.parametrize("seconds", [1, 30])
@virtual
async def test_a_job_with_two_keys_passes_a_backlog_on_each(seconds) -> None:
    async with streaming(API, DB) as site:
        await site.worker(8)
        await site.submit("one", 100, seconds, api="x")
        await site.submit("other", 100, seconds, db="x")
        await asyncio.sleep(seconds / 2)
        await site.submit("urgent", 10, seconds, api="x", db="x", priority=1)
        assert (await starts_in(site, 15 * seconds))["urgent"] == 10


@pytest.mark.parametrize("every", [1, 5])
@virtual
async def test_no_place_is_kept_from_an_equal_job_that_would_expire(every) -> None:
    async with streaming(API) as site:
        await site.worker(1, "exports")
        await site.worker(4, "mail")
        await site.submit("other", 1, 90, queue="exports")
        await site.submit("export", 1, api="x", queue="exports")
        await site.submit("other", 6, 90, queue="exports")
        for number in range(90):
            expires_at_ms = 0 if number % every else site.rig.raft.state.now_ms + 30_000
            await site.submit("mail", 1, 3, api="x", queue="mail", expires_at_ms=expires_at_ms)
            await asyncio.sleep(3)
        await asyncio.sleep(30)
        assert site.starts["mail"] == 90


@virtual
async def test_a_slot_waits_for_the_next_token() -> None:
    async with streaming(SetLimit("key", "api", rate=rate_of(2, 1_000, 0))) as site:
        await site.submit("urgent", 200, 0.1, api="x", priority=1)
        await site.submit("low", 200, 0.1, api="x", queue="idle", priority=8)
        await site.worker(4, "idle")
        await site.submit("other", 200, 4)
        await site.worker(4)
        assert (await starts_in(site, 60))["urgent"] >= 110


@virtual
async def test_a_customer_pays_only_while_it_competes() -> None:
    async with streaming(SetLimit("queue", "default", fair_by="customer")) as site:
        await site.worker(4)
        await site.submit("early", 4, 200)
        await asyncio.sleep(250)
        for party in "ab":
            await site.submit(party, 500)
        await site.submit("early", 1)
        assert (await starts_in(site, 3))["early"] == 1


@virtual
async def test_queues_that_take_turns_at_a_key_keep_no_slot() -> None:
    async with streaming(API) as site:
        for queue in "ab":
            await site.submit("urgent", 100, api="x", queue=queue, priority=1)
        await site.submit("bulk", 100)
        await site.worker(2, "a", "b", "default")
        assert (await starts_in(site, 60))["bulk"] >= 58


async def keep_a_key(site: Site) -> tuple[int, int]:
    """Let an urgent job keep `db` from short jobs, while a long job has `api`. Return the urgent
    job's id, which follows that of the long job, and the id of its worker."""
    await site.worker(8)
    worker_id = await site.worker(1, "urgent")
    await site.submit("first", 1, 100, api="x")
    await site.submit("second", 1, 200, db="x")
    await site.submit("long", 1, HOUR_S, api="x")
    job_id = await site.submit("urgent", 1, api="x", db="x", queue="urgent", priority=1)
    await asyncio.sleep(250)
    await site.submit("short", 100, db="x")
    assert not await starts_in(site, 5)
    return job_id, worker_id


@virtual
async def test_a_place_is_kept_for_at_most_a_minute() -> None:
    async with streaming(API, DB) as site:
        await keep_a_key(site)
        assert not await starts_in(site, 54)
        assert (await starts_in(site, 91))["short"] >= 85


@virtual
async def test_a_job_that_is_ahead_takes_a_kept_place() -> None:
    async with streaming(API, DB) as site:
        await site.worker(8)
        await site.submit("first", 1, 100, api="x")
        await site.submit("second", 1, 200, db="x")
        await site.submit("long", 1, HOUR_S, api="x")
        await site.submit("both", 1, api="x", db="x", priority=3)
        await asyncio.sleep(250)
        await site.submit("behind", 1, db="x")
        await site.submit("ahead", 1, db="x", priority=1)
        assert await starts_in(site, 5) == {"ahead": 1}


@pytest.mark.parametrize("event", ["cancel", "pause queue", "pause key", "drain", "await child"])
@virtual
async def test_nothing_is_kept_for_a_job_that_cannot_start_soon(event) -> None:
    async with streaming(API, DB) as site:
        job_id, worker_id = await keep_a_key(site)
        commands = {
            "cancel": CancelJobs([job_id]),
            "pause queue": SetControl("queue", "urgent", True),
            "pause key": SetLimit("key", "api", paused=True),
        }
        if event == "drain":
            await site.rig.registry.drain(worker_id)
        elif event == "await child":
            site.rig.live.set_awaited(job_id - 1, job_id + 1, is_over=False)
        else:
            await site.rig.proposer.propose(commands[event])
        assert (await starts_in(site, 11))["short"] >= 9


@virtual
async def test_nothing_is_kept_for_a_distant_token() -> None:
    async with streaming(SetLimit("key", "api", rate=rate_of(1, 3_600_000, 0)), DB) as site:
        await site.worker(2)
        await site.submit("first", 1, 100, db="x")
        await site.submit("urgent", 1, api="x", db="x", priority=1)
        await site.submit("hourly", 5, api="x")
        await asyncio.sleep(130)
        await site.submit("short", 100, db="x")
        assert (await starts_in(site, 30))["short"] >= 28


@pytest.mark.parametrize("limit", [API, SetLimit("key", "api", rate=rate_of(1, 10_000, 0))])
@virtual
async def test_short_jobs_do_not_wait_for_the_gpu_of_another_customer(limit) -> None:
    async with streaming(limit) as site:
        await site.worker(4, "gpu")
        await site.worker(4)
        await site.submit("stranger", 9, HOUR_S, gpu=4_000, queue="gpu")
        await site.submit("short", 900, 10, api="x")
        await site.submit("urgent", 2, 10, gpu=4_000, api="x", queue="gpu", priority=1)
        starts = await starts_in(site, 1.5 * HOUR_S)
        assert starts["urgent"] == 2
        assert starts["short"] >= 532  # Of 540.


@pytest.mark.parametrize("weight", [1, 3])
@virtual
async def test_the_slots_that_a_tenant_keeps_count_towards_its_share(weight) -> None:
    shared = SetLimit("task", "work", concurrency=1)
    async with streaming(shared, SetLimit("tenant", "blue", weight=weight)) as site:
        await site.submit("green", 200, 10, queue="green.q")
        await site.submit("red", 200, 0.1, queue="red.q", priority=1)
        await site.submit("blue", 900, 2, queue="blue.q", name="other")
        await site.worker(4, "green.q")
        await site.worker(1, "red.q", "blue.q", task="work other")
        starts = await starts_in(site, 600)
        assert starts["blue"] >= 0.95 * 300 * weight / (weight + 1)
        assert starts["green"] >= 57
        assert starts["red"] >= 10


@pytest.mark.parametrize("concurrency", [0, 10])
@virtual
async def test_a_job_that_waits_for_its_key_hardly_delays_a_shared_rate(concurrency) -> None:
    rate = SetLimit("key", "db", concurrency=concurrency, rate=rate_of(5, 1_000, 0))
    async with streaming(API, rate) as site:
        await site.worker(8)
        await site.worker(1, "urgent")
        await site.submit("busy", 2, 200, queue="urgent")
        await site.submit("first", 1, 100, api="x")
        await site.submit("long", 1, HOUR_S, api="x")
        await site.submit("urgent", 1, api="x", db="x", queue="urgent", priority=1)
        await asyncio.sleep(300)
        await site.submit("short", 100, 0.1, db="x")
        assert (await starts_in(site, 10))["short"] >= 40


@virtual
async def test_the_only_slot_of_a_pool_hardly_waits_for_a_job_of_equal_priority() -> None:
    async with streaming(API) as site:
        await site.worker(4, "reports")
        await site.worker(1)
        await site.submit("busy", 1, 200)
        await site.submit("first", 1, 70, api="x", queue="reports", priority=8)
        await site.submit("long", 1, HOUR_S, api="x", queue="reports", priority=8)
        await site.submit("keyed", 1, api="x")
        await site.submit("plain", 300)
        while not site.starts["plain"]:  # noqa: ASYNC110  (no real time passes)
            await asyncio.sleep(1)
        assert (await starts_in(site, 30))["plain"] >= 25


async def fragment_the_gpus(site: Site) -> None:
    """Small jobs keep the GPUs in use, and an urgent job needs all of them and a busy limit."""
    await site.submit("small", 400, 10, gpu=1_000, name="other")
    await site.worker(8, task="work other")
    await site.worker(1, "idle")
    await asyncio.sleep(1)
    await site.submit("large", 1, gpu=4_000, api="x", priority=1)


@pytest.mark.parametrize("limit", [API, SetLimit("task", "work", concurrency=1)])
@virtual
async def test_a_worker_is_reserved_for_a_large_job_that_is_overtaken_at_a_limit(limit) -> None:
    async with streaming(limit) as site:
        await site.submit("bulk", 100, 10, api="x", queue="idle")
        await fragment_the_gpus(site)
        assert (await starts_in(site, 120))["large"] == 1


@pytest.mark.parametrize("short_jobs", [0, 6, 7, 8])
@virtual
async def test_a_reserved_worker_does_not_wait_for_a_long_job_at_a_limit(short_jobs) -> None:
    """The reservation lasts for a minute after that job's start, and a kept slot for another."""
    async with streaming(API) as site:
        for seconds in [10] * short_jobs + [HOUR_S]:
            await site.submit("bulk", 1, seconds, api="x", queue="idle")
        await fragment_the_gpus(site)
        await asyncio.sleep(10 * short_jobs + 125)
        assert (await starts_in(site, 200))["small"] >= 75
