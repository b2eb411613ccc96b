"""Modelled on linkding: one job drains the pending snapshots under a lock.

A decorator wraps the task, and checkpoints record the saved pages.
"""

import functools
import time
from collections.abc import Callable
from typing import Any

from quorate import Context
from tests.compare.incidents import OPTIONS, blocking_provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
VERSION = setting("version", 1)


def with_connection(function: Callable[..., int]) -> Callable[..., int]:
    @functools.wraps(function)
    def connected(*args: Any, **kwargs: Any) -> int:
        effect("connection", VERSION)
        return function(*args, **kwargs)

    return connected


@app.task(locks=["browser"], **OPTIONS)
@with_connection
def drain(pages: list[str], folder: str, ctx: Context) -> int:
    with ctx.step("folder") as creation:
        if not creation.is_done:
            creation.result = f"{folder}-{VERSION}"
    with ctx.step("pages") as saving:
        for page in saving.rest(pages):
            time.sleep(2)
            if page == "news":
                blocking_provider()
            effect("snapshot", creation.result, page)
    return len(pages)


@scenario(
    incident=[
        "automatic_retry",
        "timeout",
        "jobs_retry",
        "jobs_clone",
        "killed_worker",
        "hotfix_and_retry",
    ],
)
async def interrupted(stage: Stage, incident: str) -> None:
    job = await drain.submit(["blog", "news", "wiki"], "assets")
    await undergo(stage, incident, job.id)


@scenario(incident=["dlq_merge", "jobs_change"], dropped=["blog", "news"])
async def bookmark_removed(stage: Stage, incident: str, dropped: str) -> None:
    pages = ["blog", "news", "wiki"]
    job = await drain.submit(pages, "assets")
    remaining = [page for page in pages if page != dropped]
    await undergo(stage, incident, job.id, pages=remaining)
