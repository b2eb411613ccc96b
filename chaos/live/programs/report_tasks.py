"""The tasks of a good and a bad version of a template, for `chaos.live.templates_rollback`."""

import asyncio
import os
import time
from pathlib import Path

from quorate import Scheduler

app = Scheduler(name="reports")
NOTES_VARIABLE = "QUORATE_REPORT_NOTES"
BAD_S = 0.3  # slow, so that the jobs that do not fail are still waiting at the rollback


def note(release: str, number: int) -> None:
    with Path(os.environ[NOTES_VARIABLE]).open("a") as file:
        file.write(f"{release} {number} {time.time()}\n")


@app.task()
async def report(number: int) -> int:
    note("good", number)
    return number


@app.task(max_retries=0)
async def reprot(page: int, fails: int) -> int:
    note("bad", page)
    if page < fails:
        raise ValueError("no such report")
    await asyncio.sleep(BAD_S)
    return page
