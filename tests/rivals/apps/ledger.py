"""The work of every job. A job appends its events to the file that is named after its case."""

import asyncio
import os
import time
from pathlib import Path

REDIS = os.environ.get("RIVALS_REDIS", "")
STARTS_MAX = 8  # A failing job succeeds at this start, so a job without a limit ends, too.
HANG_SECONDS = 5  # This is longer than every timeout.
SLOW_SECONDS = 12  # This is longer than every short grace period.


def record(case, event):
    with Path(case).open("a") as file:
        print(event, file=file)


def events(case, folder=Path()):
    path = folder / case
    return path.read_text().split() if path.exists() else []


def must_fail(case):
    record(case, "begin")
    if len(events(case)) < STARTS_MAX:
        return True
    record(case, "end")
    return False


def fail(case):
    if must_fail(case):
        raise ConnectionError(case)


def sleep(case):
    record(case, "begin")
    for _ in range(10 * _seconds(case)):
        time.sleep(0.1)
    record(case, "end")


async def sleep_async(case):
    record(case, "begin")
    await asyncio.sleep(_seconds(case))
    record(case, "end")


def _seconds(case):
    return SLOW_SECONDS if case.startswith("shutdown") else HANG_SECONDS
