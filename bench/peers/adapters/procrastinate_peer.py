"""Procrastinate on PostgreSQL. It keeps no results, and finished jobs are deleted."""

from __future__ import annotations

import asyncio

import kit
from procrastinate import App, PsycopgConnector

app = App(connector=PsycopgConnector(conninfo=kit.URL, min_size=1, max_size=16))
TASKS = {name: app.task(name=name)(kit.coroutine(name)) for name in kit.TASKS}


@app.task(name="noop")
async def noop(text: str) -> None:
    kit.noop(text)


async def left() -> int:
    sql = "SELECT count(*) AS jobs FROM procrastinate_jobs WHERE status IN ('todo', 'doing')"
    return (await app.connector.execute_query_one_async(sql))["jobs"]


async def submit(name: str, arguments: kit.Arguments) -> None:
    order, email, items = arguments
    await TASKS[name].defer_async(order=order, email=email, items=items)


async def submit_batch(texts: list[str]) -> None:
    await noop.batch_defer_async(*({"text": text} for text in texts))


async def main() -> None:
    async with app.open_async():
        if kit.IS_FIRST:
            await app.schema_manager.apply_schema_async()
        if kit.WORKLOAD == "batches":
            await kit.submit_batches(submit_batch, left)
        else:
            await kit.produce_async(submit, left)


if __name__ == "__main__":
    asyncio.run(main())
