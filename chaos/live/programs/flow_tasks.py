"""The workflows and jobs of `chaos.live.flows`.

Each logs what it does with one append per line, so that lines of several workers never interleave.
"""

import asyncio
import os
from pathlib import Path

from quorate import Batch, Context, EndedJob, NonRetryable, Scheduler

app = Scheduler(name="flows")
thumbnails = app.workflow("thumbnails")
order = app.workflow("order")
friday = app.workflow("friday")
FOLDER_VARIABLE = "QUORATE_FLOWS_FOLDER"
PAGES = 10
STEP_S = 0.2  # per step of an order; long enough for about every second kill to hit a step
BAD_OF_PICTURES, BAD_OF_ORDERS, BAD_OF_ROWS = 200, 10, 137  # one in this many fails


def folder() -> Path:
    return Path(os.environ[FOLDER_VARIABLE])


def note(*words: object) -> None:
    with (folder() / "notes").open("a") as file:
        file.write(" ".join(map(str, (os.getpid(), *words))) + "\n")


@thumbnails.task()
async def find(count: int) -> list[int]:
    return list(range(count))


@thumbnails.task(each=find)
async def shrink(number: int) -> None:
    if number % BAD_OF_PICTURES == 7:
        raise NonRetryable("no picture")


@thumbnails.task(after=shrink.ended)
async def report(shrink: EndedJob) -> list[int]:
    note("report")
    return [shrink.output["completed"], shrink.output["failed"]]


@order.task()
async def reserve(number: int) -> int:
    await asyncio.sleep(STEP_S)
    return number


@reserve.undo
async def free(job: EndedJob) -> None:
    note("free", job.output)
    await asyncio.sleep(STEP_S)


@order.task(after=reserve)
async def charge(number: int) -> int:
    await asyncio.sleep(STEP_S)
    return number


@charge.undo
async def refund(job: EndedJob) -> None:
    note("refund", job.output)
    await asyncio.sleep(STEP_S)


@order.task(after=charge, max_retries=0)
async def ship(number: int) -> None:
    await asyncio.sleep(STEP_S)
    if number % BAD_OF_ORDERS == 3:
        raise RuntimeError("no parcel")


@app.task(max_retries=50)
async def simulate_flight(number: int, ctx: Context) -> None:
    """Needs a licence while it runs."""
    note("take", ctx.job_id)
    await asyncio.sleep(0.5)
    note("give", ctx.job_id)


@app.task(max_retries=50)
async def load(batches: int, ctx: Context) -> int:
    """Reads rows in batches, each of which takes longer than a checkpoint."""
    with ctx.step("rows") as rows:
        for batch in rows.rest(range(batches)):
            note("read", batch)
            await asyncio.sleep(1.2)
    return batches


@app.task(batch=Batch(size=40, wait=1), max_retries=50)
async def index(numbers: list[int]) -> list[int]:
    return await _done_together("index", numbers)


@app.task(batch=Batch(size=40, wait=1, key=lambda n: n % PAGES, coalesce="latest"), max_retries=50)
async def refresh(versions: list[int]) -> list[int]:
    """Refreshes only the newest version of each page."""
    return await _done_together("refresh", versions)


async def _done_together(word: str, numbers: list[int]) -> list[int]:
    note("begin", word)
    await asyncio.sleep(0.5)
    for number in numbers:
        note(word, number)
    return numbers


@friday.task()
async def rows(count: int) -> list[int]:
    return list(range(count))


@friday.task(each=rows, max_retries=0)
async def convert(number: int) -> None:
    note("convert", number)
    if number % BAD_OF_ROWS == 1:
        if not (folder() / "mended").exists():
            raise ValueError("Friday's bug")
        await asyncio.sleep(1)  # the leader dies meanwhile


@friday.task(after=convert)
async def publish() -> None:
    note("publish")
