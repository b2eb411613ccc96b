"""Jobs fail because of one worker, because of their inputs, or by chance."""

import asyncio
from random import Random

from quorate import Context
from tests.compare.program import application, scenario, setting
from tests.compare.stage import Stage

app = application()
HAS_FULL_DISK = setting("has_full_disk", False)
failing = scenario(lists_jobs=False)


@app.task()
async def export(ctx: Context, number: int, failure_rate: float = 0, seconds: float = 3) -> None:
    if HAS_FULL_DISK:
        raise OSError("no space left on device")
    if Random(f"{number} {ctx.attempt}").random() < failure_rate:
        raise ValueError("the export has failed")
    await asyncio.sleep(seconds)


async def add(count: int, **arguments: float) -> None:
    await asyncio.gather(*(export.submit(number, **arguments) for number in range(count)))


async def count_outcomes(stage: Stage) -> None:
    for status in ("completed", "failed"):
        stage.measure(status, len(await stage.jobs(name="export", status=status)))


@failing
async def full_disk(stage: Stage) -> None:
    for has_full_disk in (True, False, False):
        await stage.start_worker({"has_full_disk": has_full_disk}, slots=4)
    await add(100)
    await stage.settle()
    await count_outcomes(stage)


@failing
async def the_only_worker_has_a_full_disk(stage: Stage) -> None:
    await stage.start_worker({"has_full_disk": True}, slots=4)
    await add(50)
    await asyncio.sleep(10)
    await count_outcomes(stage)


@failing
async def bad_inputs(stage: Stage) -> None:
    for _ in range(3):
        await stage.start_worker(slots=2)
    await add(50, failure_rate=1)
    await add(60)
    await asyncio.sleep(45)
    await count_outcomes(stage)


@failing
async def flaky_task(stage: Stage) -> None:
    for _ in range(3):
        await stage.start_worker(slots=1)
    await add(200, failure_rate=0.7, seconds=0.1)
    await asyncio.sleep(15)
    await count_outcomes(stage)
