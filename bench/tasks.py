"""Tasks of the benchmark's workers."""

import asyncio
import time
from pathlib import Path

from quorate import Client, Context, Scheduler

app = Scheduler(name="bench")
_served: set[str] = set()


@app.task()
async def noop(payload: str) -> None:
    """The cheapest job there is."""


@app.task()
async def echo(payload: str) -> str:
    """Returns its payload, which shows that the payload arrived unchanged."""
    return payload


@app.task()
async def stamp(payload: str) -> float:
    """Returns the time at which it started, by the machine's clock."""
    return time.time()


@app.task()
def spend(file: str, tokens: int) -> None:
    """Simulates a call to a provider, by appending its time and tokens to a file."""
    with Path(file).open("a", encoding="utf-8") as counted:
        counted.write(f"{time.time()} {tokens}\n")


@app.task()
async def hold(seconds: float) -> None:
    """Sleeps for `seconds`."""
    await asyncio.sleep(seconds)


@app.task()
async def limited(seconds: float) -> None:
    """Like `hold`, but a separate task so that it can have its own limit."""
    await asyncio.sleep(seconds)


@app.task()
async def paused() -> None:
    """A task for jobs that are not meant to start."""


@app.task()
async def broken() -> None:
    """Row Q4 opens this task's circuit breaker."""


@app.task()
async def serve(customer: str) -> None:
    """Fails if two jobs of one customer overlap. Names that start with x are exempt."""
    if customer in _served:
        raise RuntimeError(f"two jobs of {customer.strip()} ran at the same time")
    if not customer.startswith("x"):
        _served.add(customer)
    await asyncio.sleep(0)
    _served.discard(customer)


async def _nothing() -> None:
    """The cheapest step there is."""


async def _now() -> float:
    return time.time()


@app.task()
async def step_and_submit(plan: tuple[int, str], ctx: Context) -> list[tuple[int, int]]:
    """Alternates steps and submissions, and returns the microseconds that each pair took."""
    (turns, urls), took = plan, list[tuple[int, int]]()
    async with Client(urls) as client:
        for turn in range(turns):
            began_ns = time.perf_counter_ns()
            await ctx.run(turn, _nothing)
            saved_ns = time.perf_counter_ns()
            await client.submit("paused")
            ended_ns = time.perf_counter_ns()
            took.append(((saved_ns - began_ns) // 1000, (ended_ns - saved_ns) // 1000))
    return took


@app.task()
async def save_steps(count: int, ctx: Context) -> int:
    """Saves `count` empty steps in sequence."""
    for step in range(count):
        await ctx.run(step, _nothing)
    return count


@app.task(timeout=600)
async def hear(plan: tuple[int, str], ctx: Context) -> list[float]:
    """Waits for several events, and returns each one's seconds from sending to receipt."""
    took = list[float]()
    for turn in range(plan[0]):
        event = await ctx.event(("event", turn), plan[1], timeout="1h")
        assert event is not None
        took.append(await ctx.run(("heard", turn), _now) - event.payload)
    return took
