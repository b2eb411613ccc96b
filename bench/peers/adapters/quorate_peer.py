"""Quorate through its SDK, for all three workloads."""

from __future__ import annotations

import os

import kit
import uvloop

from quorate import Context, Scheduler, SyncClient

app = Scheduler(kit.URL)
make = kit.coroutine if os.environ.get("PEERS_ASYNC") else kit.function
TASKS = {name: app.task()(make(name)) for name in kit.TASKS}


@app.task()
async def noop(text: str) -> None:
    kit.noop(text)


async def step(number: int, index: int) -> int:
    return kit.step(number, index)


@app.task()
async def ten_steps(number: int, ctx: Context) -> int:
    return sum([await ctx.run(index, step, number, index) for index in range(kit.STEPS)])


async def left() -> int:
    queue = await app.client.queues.get("default")
    return queue.scheduled + queue.ready + queue.retrying + queue.running


async def run_function(number: int) -> int:
    return await (await ten_steps.submit(number)).result(timeout=kit.RESULT_S)


async def drive() -> None:
    if kit.WORKLOAD == "batches":
        await kit.submit_batches(noop.submit_many, left)
    else:
        await kit.run_functions(run_function)
    await app.close()


def produce() -> None:
    with SyncClient(kit.URL) as client:

        def unfinished() -> int:
            queue = client.queues.get("default")
            return queue.scheduled + queue.ready + queue.retrying + queue.running

        kit.produce(
            lambda name, arguments: TASKS[name].submit_sync(*arguments),
            unfinished,
            lambda handle: handle.result(timeout=kit.RESULT_S),
        )


if __name__ == "__main__":
    if kit.WORKLOAD == "singles":
        produce()
    else:
        uvloop.run(drive())
