"""Urgent jobs compete with backlogs for slots, concurrency limits and rates."""

import asyncio
from typing import Any

from tests.compare.program import application, scenario, shared_file
from tests.compare.stage import Stage

app = application()
competition = scenario(lists_jobs=False)
KINDS: list[str] = []


@app.task()
async def work(label: str, seconds: float) -> None:
    with shared_file("starts").open("a") as starts:
        print(label, file=starts)
    await asyncio.sleep(seconds)


async def add(label: str, count: int, seconds: float, **options: Any) -> None:
    KINDS.append(label)
    await asyncio.gather(*(work.submit(label, seconds, **options) for _ in range(count)))


async def count_starts(stage: Stage, seconds: float) -> None:
    await asyncio.sleep(seconds)
    starts = shared_file("starts").read_text().splitlines()
    for label in KINDS:
        stage.measure(f"starts of {label}", starts.count(label))


@competition
async def costly_job_under_a_rate(stage: Stage) -> None:
    await stage.command("limits set api openai --rate 60000/m")
    await stage.start_worker(slots=16)
    await add("bulk", 400, 0.1, priority=8, keys={"api": "openai"}, costs={"api": 500})
    await asyncio.sleep(10)
    await add("urgent", 5, 0.1, priority=1, keys={"api": "openai"}, costs={"api": 600})
    await count_starts(stage, 30)


@competition
async def key_on_a_busy_and_an_idle_pool(stage: Stage) -> None:
    await stage.command("limits set customer --concurrency 1")
    await stage.start_worker(queues=["busy"])
    await stage.start_worker(queues=["idle"])
    await add("urgent", 40, 4, queue="busy", priority=1, keys={"customer": "ann"})
    await add("other", 400, 1.7, queue="busy", priority=5)
    await add("bulk", 40, 4, queue="idle", priority=8, keys={"customer": "ann"})
    await count_starts(stage, 120)


@competition
async def short_urgent_jobs_among_slow_ones(stage: Stage) -> None:
    await stage.command("limits set customer --concurrency 1")
    await add("urgent", 150, 1, priority=1, keys={"customer": "ann"})
    await add("slow", 50, 20, priority=8)
    await stage.start_worker()
    await count_starts(stage, 120)


@competition
async def rate_on_a_full_pool(stage: Stage) -> None:
    await stage.command("limits set api mail --rate 2/s")
    await add("urgent", 150, 0.1, priority=1, keys={"api": "mail"})
    await add("other", 200, 3, priority=5)
    await stage.start_worker()
    await count_starts(stage, 60)


@competition
async def fair_queue(stage: Stage) -> None:
    await stage.command("queues share default customer")
    await add("large customer", 300, 1, keys={"customer": "ann"})
    await add("small customer", 100, 1, keys={"customer": "bob"})
    await stage.start_worker()
    await count_starts(stage, 30)


@competition
async def weighted_queues(stage: Stage) -> None:
    await stage.command("queues limit mail --weight 3")
    await add("mail", 200, 1, queue="mail")
    await add("reports", 200, 1, queue="reports")
    await stage.start_worker(queues=["mail", "reports"])
    await count_starts(stage, 30)


@competition
async def rate_on_a_full_and_an_idle_pool(stage: Stage) -> None:
    await stage.command("limits set api mail --rate 2/s")
    await add("urgent", 150, 0.1, priority=1, keys={"api": "mail"})
    await add("other", 200, 3, priority=5)
    await add("bulk", 150, 0.1, queue="idle", priority=8, keys={"api": "mail"})
    await stage.start_worker()
    await stage.start_worker(queues=["idle"])
    await count_starts(stage, 60)


@competition
async def two_keys_with_a_backlog_on_each(stage: Stage) -> None:
    await stage.command("limits set api --concurrency 1")
    await stage.command("limits set db --concurrency 1")
    await stage.start_worker()
    await add("api", 100, 1.37, keys={"api": "x"})
    await add("db", 100, 2.11, keys={"db": "x"})
    await add("urgent", 10, 0.1, priority=1, keys={"api": "x", "db": "x"})
    await count_starts(stage, 60)


@app.task()
async def parent() -> None:
    await asyncio.sleep(1)
    child = await work.submit("child", 1, keys={"db": "x"})
    await child.result()


@competition
async def parents_whose_children_need_a_kept_place(stage: Stage) -> None:
    await stage.command("limits set api --concurrency 1")
    await stage.command("limits set db --concurrency 1")
    await stage.start_worker()
    await add("first", 1, 100, keys={"api": "x"})
    await add("second", 1, 100.5, keys={"db": "x"})
    await asyncio.sleep(1)
    await add("urgent", 1, 1, priority=1, keys={"api": "x", "db": "x"})
    KINDS.append("child")
    for _ in range(5):
        await parent.submit(keys={"api": "x"})
    await count_starts(stage, 115)
