"""Workflows for tests of real processes. Workers load `tests.e2e.workflows.flows:app`."""

import asyncio
import os
import signal
from typing import Literal

from quorate import EndedJob, Scheduler

app = Scheduler(name="shop")
thumbnails = app.workflow("thumbnails")
order = app.workflow("order")
parcel = app.workflow("parcel")


@thumbnails.task()
async def find(count: int) -> list[int]:
    return list(range(count))


@thumbnails.task(each=find, max_retries=0)
async def shrink(number: int) -> None:
    if number % 200 == 7:
        raise ValueError("no picture")


@thumbnails.task(after=shrink.ended)
async def report(shrink: EndedJob) -> list[int]:
    return [shrink.output["completed"], shrink.output["failed"]]


@order.task()
async def reserve(number: int) -> int:
    return number


@reserve.undo
async def free(job: EndedJob) -> None:
    await asyncio.sleep(0.01)


@order.task(after=reserve)
async def charge(number: int) -> int:
    return number


@charge.undo
async def refund(job: EndedJob) -> None:
    await asyncio.sleep(0.01)


@order.task(after=charge, max_retries=0)
async def ship(number: int) -> None:
    await asyncio.sleep(0.01)
    if number % 10 == 3:
        raise RuntimeError("no parcel")


@parcel.task()
async def pack(end: Literal["hangs", "kills"]) -> str:
    return end


@pack.undo
async def unpack(job: EndedJob) -> None: ...


@parcel.task(after=pack, timeout="1s", max_retries=0)
async def send(end: str) -> None:
    if end == "kills":
        os.kill(os.getpid(), signal.SIGKILL)
    await asyncio.Event().wait()
