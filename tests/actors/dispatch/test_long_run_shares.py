"""Tests the shares of starts over many jobs, on workers that run their jobs by themselves."""

import asyncio
from collections import Counter

import pytest
from actor_rig import virtual
from busy_site import Site

from cluster.actors.dispatch.queues.blocked_lines import BlockedLines
from cluster.actors.dispatch.start_order import ByAge
from cluster.actors.dispatch.worker_resources import WorkerResources
from cluster.machine.commands import SetLimit
from cluster.machine.stored.limits.tables.limits import rate_of

FAIR = SetLimit("queue", "default", fair_by="customer")


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[None]:
    calls, method = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: calls.append(None) or method(*given))
    return calls


@pytest.mark.parametrize("queues", [("bulk", "live"), ("red.q", "blue.q")])
@pytest.mark.parametrize("limit", [{"concurrency": 2}, {"rate": rate_of(2, 1_000, 0)}])
@virtual
async def test_queues_with_their_own_workers_take_turns_at_a_shared_limit(queues, limit) -> None:
    async with Site(SetLimit("task", "work", **limit)) as site:
        for queue in queues:
            await site.submit(queue, 100, queue=queue)
            await site.worker(4, queue)
        assert await site.ratio(*queues, 30) == 1


@virtual
async def test_customers_with_their_own_workers_share_the_limit_of_a_fair_queue() -> None:
    async with Site(FAIR, SetLimit("queue", "default", concurrency=2)) as site:
        for party in "ab":
            await site.submit(party, 100, name=party)
            await site.worker(4, task=party)
        assert await site.ratio("a", "b", 30) == 1


ONE_AT_A_TIME = pytest.mark.parametrize(
    "limit", [{"concurrency": 1}, {"rate": rate_of(1, 1_000, 0)}], ids=["concurrency", "rate"]
)


@ONE_AT_A_TIME
@pytest.mark.parametrize("customers", [1, 6])
@virtual
async def test_a_key_waits_for_urgent_jobs_whose_worker_is_busy(limit, customers) -> None:
    async with Site(SetLimit("key", "api", **limit), is_streaming=True) as site:
        for number in range(customers):
            await site.submit(f"low{number}", 50, api="x", queue="idle", priority=8)
        await site.submit("backlog", 500, seconds=0.7)
        await site.worker(2, "idle")
        await site.worker(2)
        await site.submit("urgent", 50, api="x", priority=1)
        await asyncio.sleep(3)
        site.starts.clear()
        await asyncio.sleep(20)
        assert site.starts.keys() == {"urgent", "backlog"}
        assert site.starts["urgent"] > 10


TEN_A_SECOND = pytest.mark.parametrize(
    "limit", [{"concurrency": 1}, {"rate": rate_of(10, 1_000, 1)}], ids=["concurrency", "rate"]
)


@TEN_A_SECOND
@pytest.mark.parametrize(("slots", "gpu"), [(1, 0), (4, 4_000)], ids=["slot", "resource"])
@virtual
async def test_a_key_stops_waiting_for_a_worker_that_stays_busy(limit, slots, gpu) -> None:
    async with Site(SetLimit("key", "api", **limit)) as site:
        await site.submit("child", 200, seconds=0.1, api="x", queue="idle")
        await site.worker(2, "idle")
        await site.submit("parent", 1, seconds=100, gpu=gpu)
        for number in range(6):
            await site.submit(f"urgent{number}", 1, gpu=gpu, api="x", priority=1)
        await site.worker(slots)
        await asyncio.sleep(10)
        assert site.starts.pop("parent") == 1
        assert site.starts.pop("child") > 80
        assert site.starts.total() <= ("rate" in limit) * 6  # A slot may wait for a token.


@TEN_A_SECOND
@pytest.mark.parametrize("bulk_s", [1, 8])
@pytest.mark.parametrize(("workers", "customers"), [(1, 1), (4, 1), (1, 300)])
@virtual
async def test_urgent_jobs_on_a_busy_pool_use_a_key_fully(
    limit, bulk_s, workers, customers
) -> None:
    async with Site(SetLimit("key", "api", **limit), is_streaming=True) as site:
        await site.submit("low", 300, seconds=0.1, api="x", queue="idle", priority=8)
        await site.submit("bulk", 200, seconds=bulk_s)
        await site.worker(8, "idle")
        for _ in range(workers):
            await site.worker(4 // workers)
        for number in range(customers):
            await site.submit(f"urgent{number}", 600 // customers, 0.08, api="x", priority=1)
        await asyncio.sleep(10)
        site.starts.clear()
        await asyncio.sleep(20)
        assert site.starts["low"] == 0
        assert site.starts.pop("bulk") >= 40 / bulk_s
        assert site.starts.total() > 180


@pytest.mark.parametrize("slots", [1, 3, 4, 8])
@virtual
async def test_urgent_jobs_at_full_keys_soon_leave_all_slots_to_other_jobs(slots) -> None:
    async with Site(SetLimit("key", "api", concurrency=1), is_streaming=True) as site:
        await site.worker(8, "idle")
        for api in "uvwxyz":
            await site.submit("low", 1, api=api, queue="idle", priority=8)
            await site.submit("low", 5, seconds=100, api=api, queue="idle", priority=8)
            await site.submit("urgent", 1, api=api, priority=1)
        await site.submit("first", slots, seconds=5)
        await site.submit("bulk", 1_000, seconds=0.2)
        await site.worker(slots)
        await asyncio.sleep(13)  # One slot is kept for as long as the urgent jobs had waited.
        del site.starts["bulk"]
        await asyncio.sleep(10)
        assert "urgent" not in site.starts
        assert site.starts["bulk"] > 48 * slots


@pytest.mark.parametrize("keys", ["x", "xy", "uvwxyz"])
@virtual
async def test_the_last_slot_works_while_long_jobs_have_the_keys(keys) -> None:
    async with Site(SetLimit("key", "api", concurrency=1), is_streaming=True) as site:
        for api in keys:
            await site.submit("low", 1, api=api, queue="idle", priority=8)
            await site.submit("low", 5, seconds=100, api=api, queue="idle", priority=8)
        await site.worker(8, "idle")
        for api in keys:
            await site.submit("urgent", 1, api=api, queue="urgent", priority=1)
        await site.submit("parent", 3, seconds=100)
        await site.submit("first", 1, seconds=4)
        await site.submit("child", 300, seconds=0.1)
        await site.worker(4, "default", "urgent")
        await asyncio.sleep(10)  # The slot is kept for as long as the urgent jobs had waited.
        del site.starts["child"]
        await asyncio.sleep(14)
        assert "urgent" not in site.starts
        assert site.starts["child"] >= 130


@pytest.mark.parametrize(("has_idle_worker", "least"), [(False, 150), (True, 250)])
@virtual
async def test_the_last_slot_works_beside_urgent_jobs_at_a_slow_rate(
    has_idle_worker, least
) -> None:
    limit = SetLimit("key", "api", rate=rate_of(2, 1_000, 1))
    async with Site(limit, is_streaming=True) as site:
        await site.submit("low", 300, seconds=0.05, api="x", queue="idle", priority=8)
        await site.submit("long", 3, seconds=100)
        await site.submit("first", 1, seconds=0.8)
        await site.submit("bulk", 1_000, seconds=0.1)
        await site.worker(8, "idle")
        await site.worker(4, "default", "urgent")
        await site.submit("urgent", 300, seconds=0.05, api="x", queue="urgent", priority=1)
        await asyncio.sleep(3)
        if has_idle_worker:
            await site.worker(8, "urgent")
        site.starts.clear()
        await asyncio.sleep(30)
        assert site.starts["bulk"] >= least
        assert site.starts["urgent"] >= 50


@TEN_A_SECOND
@virtual
async def test_an_idle_worker_leaves_turns_at_a_key_to_a_busy_worker(limit) -> None:
    async with Site(SetLimit("key", "api", **limit), is_streaming=True) as site:
        for queue in ("mail", "reports"):
            await site.submit(queue, 200, seconds=0.1, api="x", queue=queue)
        await site.submit("bulk", 200, seconds=0.37, queue="bulk")
        await site.worker(8, "mail")
        await site.worker(2, "reports", "bulk")
        await asyncio.sleep(10)
        assert site.starts["mail"] >= site.starts["reports"] >= 10
        assert site.starts["mail"] + site.starts["reports"] > 70


@ONE_AT_A_TIME
@pytest.mark.parametrize("shared", [("key", "api"), ("task", "work")])
@virtual
async def test_a_second_limit_does_not_cancel_priority(limit, shared) -> None:
    async with Site(SetLimit(*shared, **limit), SetLimit("queue", "low", concurrency=50)) as site:
        for queue, priority in (("urgent", 1), ("low", 8)):
            await site.submit(queue, 50, api="x", queue=queue, priority=priority)
            await site.worker(4, queue)
        await asyncio.sleep(20)
        assert site.starts.keys() == {"urgent"}


@ONE_AT_A_TIME
@pytest.mark.parametrize("queues", ["ab", "abcdef"])
@virtual
async def test_a_busy_queue_does_not_change_the_turns_at_a_limit(limit, queues) -> None:
    async with Site(SetLimit("key", "api", **limit), is_streaming=True) as site:
        for queue in queues:
            await site.submit(queue, 50, api="x", queue=queue)
        await site.submit("busy", 500, seconds=0.5, queue="z")
        await site.worker(3, *queues, "z")
        await asyncio.sleep(40)
        starts = [site.starts[queue] for queue in queues]
        assert min(starts) >= max(max(starts) - 2, 3)


@pytest.mark.parametrize("limit", [{"concurrency": 4}, {"rate": rate_of(4, 1_000, 0)}])
@virtual
async def test_customers_with_their_own_workers_keep_their_weights_at_a_limit(limit) -> None:
    gold = SetLimit("key", "customer", "gold", weight=3)
    async with Site(FAIR, gold, SetLimit("queue", "default", **limit)) as site:
        for party in ("free", "gold"):
            await site.submit(party, 200, name=party)
            await site.worker(8, task=party)
        assert await site.ratio("gold", "free", 40) == 3


@virtual
async def test_urgent_jobs_do_not_erode_the_weights_of_other_customers() -> None:
    async with Site(FAIR, SetLimit("key", "customer", "gold", weight=10)) as site:
        for party in ("gold", "free"):
            await site.submit(party, 500)
        await site.worker(4)
        for _ in range(200):
            await site.submit("urgent", 1, priority=3)
            await asyncio.sleep(0.5)
        assert await site.ratio("gold", "free", 0) == 10


@pytest.mark.parametrize(
    ("weight", "queues"),
    [
        (SetLimit("queue", "paid", weight=5), ("paid", "free", "a", "b")),
        (SetLimit("tenant", "red", weight=5), ("red.gpu", "blue.gpu", "red.q", "green.q")),
    ],
)
@virtual
async def test_a_busy_pool_does_not_change_the_shares_of_another(weight, queues) -> None:
    async with Site(weight) as site:
        for queue in queues:
            await site.submit(queue, 900, queue=queue)
        await site.worker(2, *queues[:2])
        await site.worker(16, *queues[2:])
        assert await site.ratio(*queues[:2], 50) == 5


@virtual
async def test_a_busy_pool_does_not_erase_the_weights_in_a_fair_queue() -> None:
    async with Site(FAIR, SetLimit("key", "customer", "gold", weight=5)) as site:
        for party, task in (("gold", "few"), ("free", "few"), ("a", "many"), ("b", "many")):
            await site.submit(party, 900, name=task)
        await site.worker(2, task="few")
        await site.worker(12, task="many")
        assert await site.ratio("gold", "free", 50) == 5


@virtual
async def test_other_jobs_of_a_queue_do_not_use_its_turns_at_a_shared_limit() -> None:
    async with Site(SetLimit("task", "work", concurrency=1)) as site:
        for queue in "ab":
            await site.submit(queue, 100, queue=queue)
            await site.worker(4, queue)
        await site.submit("other", 500, seconds=0.2, queue="a", name="other")
        await site.worker(1, "a", task="other")
        assert await site.ratio("a", "b", 30) == 1


@virtual
async def test_failed_attempts_count_with_their_running_time() -> None:
    async with Site(FAIR) as site:
        await site.submit("failing", 500, seconds=5)
        await site.submit("good", 500)
        await site.worker(2)
        assert await site.ratio("good", "failing", 200) == 5


@virtual
async def test_turns_continue_when_a_worker_is_replaced_after_each_job() -> None:
    async with Site() as site:
        for queue in "ab":
            await site.submit(queue, 20, queue=queue)
        for _ in range(8):
            worker_id = await site.worker(1, "a", "b")
            await asyncio.sleep(0.1)
            await site.rig.registry.drain(worker_id)
        assert site.starts == {"a": 4, "b": 4}


@virtual
async def test_a_large_job_gets_a_slot_of_the_worker_that_is_reserved_for_it() -> None:
    async with Site() as site:
        await site.worker(2)
        await site.submit("first", 1, seconds=100, gpu=1_000)
        await site.submit("plain", 500, seconds=5)
        await site.submit("large", 1, gpu=4_000, priority=8)
        await asyncio.sleep(70)
        await site.submit("urgent", 5, gpu=1_000, priority=1)
        await asyncio.sleep(100)
        assert (site.starts["large"], site.starts["urgent"]) == (1, 5)


@virtual
async def test_two_limits_that_block_in_turn_do_not_move_all_customers(monkeypatch) -> None:
    rate = SetLimit("task", "work", rate=rate_of(10, 1_000, 0))
    async with Site(FAIR, SetLimit("queue", "default", concurrency=10), rate) as site:
        for customer in range(300):
            await site.submit(f"c{customer}", 3)
        await site.worker(50)
        await asyncio.sleep(10)
        checks, before = count_calls(monkeypatch, BlockedLines, "room"), site.starts.total()
        await asyncio.sleep(10)
        assert len(checks) < 20 * (site.starts.total() - before)


@virtual
async def test_reservations_do_not_make_each_start_scan_the_backlog(monkeypatch) -> None:
    async with Site() as site:
        for amount in site.rng.sample(range(250, 4_000), 1_000):
            await site.submit("all", 1, gpu=amount)
        await asyncio.sleep(60)
        for _ in range(4):
            await site.worker(16)
        checks = count_calls(monkeypatch, WorkerResources, "allowed")
        await asyncio.sleep(20)
        assert len(checks) < 200 * site.starts.total()


@virtual
async def test_overlapping_limits_do_not_repeat_the_search_for_a_job(monkeypatch) -> None:
    calls, first = Counter[str](), ByAge.first

    def counted(node, viewpoint):
        calls["first"] += 1
        return first(node, viewpoint)

    monkeypatch.setattr(ByAge, "first", counted)
    limits = SetLimit("key", "api", concurrency=2), SetLimit("key", "customer", concurrency=1)
    async with Site(*limits, is_streaming=True) as site:
        choice = site.rng.choice
        for _ in range(300):
            spec = {"api": choice("xy"), "queue": choice("abc"), "gpu": choice(range(5))}
            await site.submit(choice("123456"), 1, **spec)
        for queues in ("ab", "bc", "ca"):
            await site.worker(2, *queues)
        await asyncio.sleep(20)
        assert site.starts.total() > 70
        assert calls["first"] / site.starts.total() < 250
