"""Values without an annotation, whose types are stored beside their JSON. The size is the number of
lines in a value. Each `plain-` row sends the same JSON without types."""

from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from bench.breadth.application import app
from bench.breadth.interfaces import Sdk
from bench.breadth.workload import Run, expect, workload
from quorate import Context

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
COUNTS = {1: 50, 500: 8}


def make_lines(count: int, is_typed: bool) -> Any:
    if is_typed:
        return [{"price": Decimal(n), "at": NOON, "bin": (n, "a")} for n in range(count)]
    return [{"price": str(n), "at": "2026-01-01T12:00:00Z", "bin": [n, "a"]} for n in range(count)]


def last_price(lines: Any) -> str:
    return repr(lines[-1]["price"])


@app.task()
async def take_lines(lines: Any) -> str:
    return last_price(lines)


@app.task()
async def give_lines(count: int, is_typed: bool) -> Any:
    return make_lines(count, is_typed)


@app.task()
async def save_lines(count: int, is_typed: bool, ctx: Context) -> str:
    return last_price(await ctx.run("lines", make_lines, count, is_typed))


@app.task()
async def await_lines(event: str, ctx: Context) -> str:
    return last_price((await ctx.event(event, timeout="1h")).payload)


flow = app.workflow("lines")


@flow.task()
async def made_lines(count: int, is_typed: bool) -> Any:
    return make_lines(count, is_typed)


@flow.task(after=made_lines)
async def read_lines(made_lines: Any) -> str:
    return last_price(made_lines)


async def as_argument(run: Run, sdk: Sdk, is_typed: bool) -> Any:
    return await sdk.result(take_lines, make_lines(run.size, is_typed))


async def as_result(run: Run, sdk: Sdk, is_typed: bool) -> Any:
    return last_price(await sdk.result(give_lines, run.size, is_typed))


async def as_step(run: Run, sdk: Sdk, is_typed: bool) -> Any:
    return await sdk.result(save_lines, run.size, is_typed)


async def as_event(run: Run, sdk: Sdk, is_typed: bool) -> Any:
    job = await await_lines.submit(run.token)
    await sdk.client.events.send(run.token, make_lines(run.size, is_typed))
    return await job.result()


async def between_steps(run: Run, sdk: Sdk, is_typed: bool) -> Any:
    return await sdk.result(flow, run.size, is_typed)


def _declare(place: str, send: Any, *, is_typed: bool) -> None:
    feature = f"types.{place}" if is_typed else f"types.plain-{place}"

    @workload(feature, "value", COUNTS)
    async def values(run: Run, sdk: Sdk) -> None:
        with run.timed(run.count):
            prices = [await send(run, sdk, is_typed) for _ in range(run.count)]
        expect(prices, [last_price(make_lines(run.size, is_typed))] * run.count)


PLACES = {
    "argument": as_argument,
    "result": as_result,
    "step": as_step,
    "event": as_event,
    "workflow": between_steps,
}
for name, way in PLACES.items():
    _declare(name, way, is_typed=True)
    _declare(name, way, is_typed=False)
