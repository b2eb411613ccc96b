"""Tasks of the end-to-end tests; executions are written to a file, one line each."""

import asyncio
import os
from pathlib import Path

from quorate import Context, Scheduler

app = Scheduler(name="shop")


def record(line: str) -> None:
    """Appends with one write, so that workers do not mix their lines."""
    folder = os.environ.get("E2E_FOLDER")
    if folder:
        with Path(folder, "executions").open("a") as file:
            file.write(line + "\n")


async def is_open(part: int) -> None:
    """Waits until the test has unblocked this part of the work with `go_into`."""
    gate = Path(os.environ["E2E_FOLDER"], f"part-{part}")
    while not gate.exists():  # noqa: ASYNC110 -- nobody tells
        await asyncio.sleep(0.01)


@app.task()
async def quick(payload: str, ctx: Context) -> str:
    record(f"{ctx.job_id} {ctx.attempt}")
    return payload


@app.task(max_retries=3)
async def slow_at_first(ctx: Context) -> None:
    """Outlasts any test, unless it is tried again."""
    record(f"{ctx.job_id} {ctx.attempt}")
    ctx.log(f"attempt {ctx.attempt}")
    if ctx.attempt == 1:
        await asyncio.sleep(600)


@app.task(max_retries=3)
async def gated(gate: str, ctx: Context) -> int:
    """Runs until the test makes this file."""
    record(f"{ctx.job_id} {ctx.attempt}")
    while not Path(gate).exists():  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return ctx.attempt


@app.task(max_retries=3)
async def slow(seconds: float, ctx: Context) -> int:
    record(f"{ctx.job_id} {ctx.attempt}")
    await asyncio.sleep(seconds)
    return ctx.attempt


@app.task(max_retries=3)
async def asks(ctx: Context) -> list[object]:
    answer = await ctx.ask("Go on?", bool, to="ops", timeout="1h")
    return [answer and answer.value, answer and answer.by, ctx.attempt]


@app.task(max_retries=0)
async def remember(turns: int, ctx: Context) -> bool:
    """Saves results of 1 MB, waits for the event `wake`, and checks what it has saved."""

    def answer(turn: int) -> str:
        return f"{ctx.job_id}:{turn:08}".rjust(20) * 50_000

    def ask(turn: int) -> str:
        record(f"{ctx.job_id} {turn}")
        return answer(turn)

    answers = [await ctx.run(turn, ask, turn) for turn in range(turns)]
    await ctx.event("wake", timeout="1h")
    return answers == [answer(turn) for turn in range(turns)]
