"""Quorate through its SDK, for all three workloads."""

import os
from collections.abc import Callable
from typing import Any

import kit
import uvloop

from quorate import Context, Scheduler, SyncClient

HAS_OPTIONS = bool(os.environ.get("PEERS_OPTIONS"))
CUSTOMERS = 5_000


def logging_function(name: str) -> Callable[..., kit.Result]:
    """Like `kit.function`, but the task also writes a line to the job's log."""

    def task(order: int, email: str, items: list[dict[str, Any]], ctx: Context) -> dict[str, int]:
        ctx.log(f"order {order} has {len(items)} items")
        kit.ran(order)
        return kit.result_of(order, email, items)

    task.__name__ = task.__qualname__ = name
    return task


def submit(name: str, arguments: kit.Arguments) -> object:
    if not HAS_OPTIONS:
        return TASKS[name].submit_sync(*arguments)
    order = arguments[0]
    return TASKS[name].submit_sync(
        *arguments,
        key=f"order-{order}",
        keys={"customer": f"c{order % CUSTOMERS}"},
        metadata={"order": str(order), "source": "web"},
    )


app = Scheduler(kit.URL, name="peers")
make = kit.coroutine if os.environ.get("PEERS_ASYNC") else kit.function
TASKS = {
    name: app.task()(logging_function(name) if HAS_OPTIONS else make(name)) for name in kit.TASKS
}


def customer_of(text: str) -> str:
    return f"c{int(text[: kit.NUMBER_DIGITS]) % CUSTOMERS}"


@app.task(keys={"customer": customer_of} if HAS_OPTIONS else None)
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
            submit,
            unfinished,
            lambda handle: handle.result(timeout=kit.RESULT_S),
        )


if __name__ == "__main__":
    if kit.WORKLOAD == "singles":
        produce()
    else:
        uvloop.run(drive())
