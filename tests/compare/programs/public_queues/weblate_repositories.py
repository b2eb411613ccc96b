"""Modelled on Weblate: commits and pushes share a repository lock, and commits are debounced.

An edit during a commit causes one more commit.
"""

import asyncio

from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, effects, flag, scenario, set_flag
from tests.compare.stage import Stage

app = application()
LOCKS = ["repository:docs"]


@app.task(locks=LOCKS, **OPTIONS)
async def commit(revision: int, *, author: str | None = None) -> None:
    effect("repository", "commit", revision, author)
    await provider()
    await push.submit(key="docs", on_conflict="after", delay=10)


@app.task(locks=LOCKS, **OPTIONS)
async def push() -> None:
    effect("repository", "push")


@app.task()
async def statistics(language: int) -> None:
    await asyncio.sleep(1)
    effect("statistics")


async def edit(revision: int) -> str:
    job = await commit.submit(revision, key="docs", on_conflict="after", delay=3, delay_max=9)
    return job.id


@scenario(incident=["timeout", "killed_worker", "jobs_change", "killed_node"])
async def burst(stage: Stage, incident: str) -> None:
    ids = [await edit(revision) for revision in range(3)]
    await undergo(stage, incident, ids[-1], author="ann")


@scenario(trouble=["slow", "down"], restart=[False, True])
async def edits_during_a_commit(stage: Stage, trouble: str, restart: bool) -> None:
    set_flag(trouble)
    await stage.start_worker()
    await edit(1)
    await stage.until(lambda: flag("called"))
    if restart:
        await stage.stop_workers()
    await edit(2)
    await edit(3)
    set_flag(trouble, False)
    await stage.start_worker()
    await stage.settle()


@scenario(priority=["normal", "high"])
async def pushes_before_a_backlog(stage: Stage, priority: str) -> None:
    pushes = [await push.submit(priority=priority) for _ in range(4)]
    await statistics.submit_many(range(60))
    await stage.start_worker(slots=2)
    for job in pushes:
        await job.wait(100)
    effect("pushed in the first half", len(effects().get("statistics", [])) < 30)
    await stage.settle()
