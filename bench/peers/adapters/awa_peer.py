"""Awa on PostgreSQL. Its engine, written in Rust, calls the Python task."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass, make_dataclass

import awa
import kit
from psycopg import AsyncConnection

QUEUE = "peers"
WORKERS = 512  # As many as Awa claims at once.
# Awa's own view, awa.jobs, takes a minute to count 200 completed jobs.
COMPLETED = """
SELECT (SELECT coalesce(sum(completed_count), 0) FROM awa.receipt_completion_batches)
     + (SELECT count(*) FROM awa.done_entries)
     + (SELECT coalesce(sum(pruned_completed_count), 0) FROM awa.queue_terminal_rollups)
"""


@dataclass
class Noop:
    text: str


# Awa tells tasks apart by the class of their arguments.
KINDS = {name: make_dataclass(name.title(), ["arguments"]) for name in kit.TASKS}


def declare(client: awa.AsyncClient, name: str) -> None:
    task = kit.coroutine(name)

    @client.task(KINDS[name], queue=QUEUE)
    async def run(job: awa.Job) -> None:
        await task(*job.args.arguments)


async def work(client: awa.AsyncClient) -> None:
    @client.task(Noop, queue=QUEUE)
    async def noop(job: awa.Job[Noop]) -> None:
        kit.noop(job.args.text)

    for name in kit.TASKS:
        declare(client, name)
    await client.start([(QUEUE, WORKERS)])
    await asyncio.Event().wait()


async def drive(client: awa.AsyncClient) -> None:
    if kit.IS_FIRST:
        await client.migrate()
        await client.install_queue_storage()  # otherwise done by the first worker

    async def submit(name: str, arguments: kit.Arguments) -> None:
        await client.insert(KINDS[name](list(arguments)), queue=QUEUE)

    async def submit_batch(texts: list[str]) -> None:
        await client.enqueue_many_copy([Noop(text) for text in texts], queue=QUEUE)

    async def left() -> int:
        async with await AsyncConnection.connect(kit.URL, autocommit=True) as database:
            (completed,) = await (await database.execute(COMPLETED)).fetchone()
        return kit.submitted - int(completed)

    if kit.WORKLOAD == "batches":
        await kit.submit_batches(submit_batch, left)
    else:
        await kit.produce_async(submit, left)


async def main() -> None:
    async with awa.AsyncClient(kit.URL) as client:
        await (work if sys.argv[1:] == ["work"] else drive)(client)


if __name__ == "__main__":
    asyncio.run(main())
