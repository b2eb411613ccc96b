"""Tenants and their customers share workers, under quotas, limits and circuit breakers."""

import asyncio
from email.message import Message
from typing import Any
from urllib.error import HTTPError

from tests.compare.program import application, effect, scenario, shared_file
from tests.compare.stage import Stage

app = application()
sharing = scenario(lists_jobs=False)
LABELS: set[str] = set()


@app.task()
async def work(label: str, seconds: float, status: int) -> None:
    with shared_file("starts").open("a") as starts:
        print(label, file=starts)
    await asyncio.sleep(seconds)
    if status != 200:
        raise HTTPError("/hook", status, "not delivered", Message(), None)


async def add(label: str, count: int, seconds: float, status: int = 200, **options: Any) -> None:
    LABELS.add(label)
    await asyncio.gather(*(work.submit(label, seconds, status, **options) for _ in range(count)))


async def count_starts(stage: Stage, seconds: float) -> None:
    await asyncio.sleep(seconds)
    starts = shared_file("starts").read_text().splitlines()
    for label in sorted(LABELS):
        stage.measure(f"starts of {label}", starts.count(label))


@sharing
async def tenant_at_its_quota(stage: Stage) -> None:
    await stage.command("access quotas red --running 1")
    await stage.command("access quotas blue --running 10")
    await add("red", 20, 20, queue="red.default", priority=1)
    await add("blue", 200, 1.1, queue="blue.default")
    await stage.start_worker(queues=["red.default", "blue.default"], slots=2)
    await count_starts(stage, 120)


@sharing
async def neighbour_with_a_rate(stage: Stage) -> None:
    await stage.command("access quotas red --running 10")
    await stage.command("access quotas blue --running 10")
    await stage.command("limits set red.api --rate 6/m")
    await add("red urgent", 30, 0.1, queue="red.default", priority=1, keys={"api": "x"})
    await add("red bulk", 30, 0.1, queue="red.default", priority=8, keys={"api": "x"})
    await add("blue", 50, 13, queue="blue.default")
    await stage.start_worker(queues=["red.default", "blue.default"], slots=1)
    await count_starts(stage, 200)


@sharing
async def customers_with_rates(stage: Stage) -> None:
    await stage.command("limits set customer --rate 6/m")
    for name in "abcd":
        await add("urgent", 30, 0.1, priority=3, keys={"customer": name})
        await add("bulk", 1, 0.1, priority=8, keys={"customer": name})
    await add("reports", 80, 13)
    await stage.start_worker()
    await count_starts(stage, 200)


@sharing
async def one_dead_endpoint(stage: Stage) -> None:
    await stage.command("tasks limit work --breaker 5")
    await stage.start_worker()
    await add("dead", 30, 0.1, 503)
    await asyncio.sleep(5)
    await add("healthy", 30, 0.1)
    await count_starts(stage, 200)
    effect("dead letters", len(await stage.jobs(status="failed")))


@sharing
async def large_job_at_a_quota(stage: Stage) -> None:
    await stage.command("access quotas red --running 1")
    await stage.command("access quotas blue --running 10")
    await add("blue", 300, 3.1, queue="blue.default", resources={"gpu": 1})
    await add("red large", 3, 5, queue="red.default", resources={"gpu": 4})
    await add("red small", 20, 50, queue="red.default", resources={"gpu": 1})
    await stage.start_worker(queues=["red.default", "blue.default"], resources={"gpu": 4})
    await count_starts(stage, 300)


@sharing
async def fair_queue_under_a_rate(stage: Stage) -> None:
    await stage.command("queues share default customer")
    await stage.command("queues limit default --rate 2/s")
    await add("slow", 150, 3, keys={"customer": "ann"})
    await add("fast", 150, 0.1, keys={"customer": "bob"})
    await stage.start_worker(slots=16)
    await count_starts(stage, 60)


@scenario(lists_jobs=False, export_s=[48, 90], every=[1, 2])
async def mail_with_a_time_limit(stage: Stage, export_s: float, every: int) -> None:
    await stage.command("limits set customer --concurrency 1")
    await stage.start_worker(queues=["exports"], slots=1)
    await stage.start_worker(queues=["mail"])
    await add("other exports", 1, 61.3, queue="exports")
    await asyncio.sleep(0.5)
    await add("exports of ann", 1, 1, queue="exports", keys={"customer": "ann"})
    await add("other exports", 6, export_s, queue="exports")
    for number in range(90):
        limit = {} if number % every else {"queue_timeout": 30}
        await add("mail", 1, 2.8, queue="mail", keys={"customer": "ann"}, **limit)
        await asyncio.sleep(3)
    await count_starts(stage, 30)
    effect("dead letters", len(await stage.jobs(status="failed")))


@sharing
async def endpoint_that_never_recovers(stage: Stage) -> None:
    await stage.command("limits set customer --breaker 2")
    await stage.start_worker()
    await add("dead", 3, 0.1, 502, keys={"customer": "ann"})
    await count_starts(stage, 300)
    effect("dead letters", len(await stage.jobs(status="failed")))
