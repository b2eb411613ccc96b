"""Modelled on Read the Docs: a build has a soft time limit, and a chord copies it to each server.

Each server has its own queue. The program uses the Celery-compatible API with real processes.
"""

import asyncio
import time

from quorate.celery import Celery, chord
from quorate.celery.exceptions import SoftTimeLimitExceeded
from tests.compare.incidents import blocking_provider
from tests.compare.program import effect, flag, scenario, set_flag
from tests.compare.stage import Stage

app = Celery("manuals")
QUEUES = ["celery", "web1", "web2"]


@app.task(name="copy")
def copy(server: str) -> str:
    if server == "web2":
        blocking_provider()
    return server


@app.task(name="purge")
def purge(servers: list[str]) -> None:
    effect("purged", servers)


@app.task(name="build")
def build(project: str) -> str:
    try:
        while flag("endless"):
            time.sleep(0.1)
    except SoftTimeLimitExceeded:
        return f"{project} took too long"
    copies = [copy.s(server).set(queue=server) for server in QUEUES[1:]]
    chord(copies, purge.s()).delay()
    return f"{project} is built"


@scenario(mode=["plain"], real=True, lists_jobs=False, trouble=["none", "endless", "down"])
async def publication(stage: Stage, trouble: str) -> None:
    set_flag(trouble)
    await stage.start_worker(queues=QUEUES, slots=1, grace=30)
    limit_s = 2 if trouble == "endless" else 60
    result = await asyncio.to_thread(
        build.apply_async, ["guide"], soft_time_limit=limit_s, time_limit=90
    )
    effect("build", await asyncio.to_thread(result.get, timeout=100))
    await stage.settle()
    if trouble == "down":
        set_flag("down", False)
        for name in ("copy", "celery.chord_unlock"):
            await stage.command("jobs retry --name", name)
            await stage.settle()
    effect("dead letters", sorted(job.name for job in await stage.jobs(status="failed")))
    await stage.stop_workers()
