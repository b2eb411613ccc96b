"""What can happen to any job. A scenario crosses its tasks with these incidents.

The task calls `provider` or `blocking_provider` where it would use another service. The program
reads the settings `version`, which a deploy raises to 2, and `token`, which a restart changes.
"""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from quorate import Retry

from .program import flag, set_flag
from .stage import Stage

TIMEOUT_S = 20
OPTIONS: dict[str, Any] = {  # Give these to the task.
    "max_retries": 1,
    "timeout": TIMEOUT_S,
    "retry": Retry(strategy="fixed", base_seconds=5, jitter=False),
}
FIXED = {"version": 2}


async def provider() -> None:
    set_flag("called")
    while flag("slow"):  # noqa: ASYNC110  (the flag is a file)
        await asyncio.sleep(0.5)
    if flag("down"):
        raise ConnectionError("the provider is down")


def blocking_provider() -> None:
    set_flag("called")
    while flag("slow"):
        time.sleep(0.5)
    if flag("down"):
        raise ConnectionError("the provider is down")


@dataclass
class Job:
    """A job that no worker has seen yet. An operator may merge `correction` into its payload."""

    stage: Stage
    id: str
    correction: dict[str, Any]

    async def run_into(self, condition: str) -> None:
        set_flag(condition)
        await self.stage.start_worker(release="v1")
        await self.stage.until(lambda: flag("called"))

    async def fail(self) -> None:
        await self.run_into("down")
        await self.stage.settle()
        set_flag("down", False)

    async def fail_once_and_stop(self) -> None:
        await self.run_into("down")
        await self.stage.stop_workers()
        set_flag("down", False)

    async def interrupt(self, *, kill: bool = False) -> None:
        await self.run_into("slow")
        await self.stage.stop_workers(kill=kill)
        set_flag("slow", False)


Incident = Callable[[Job], Awaitable[None]]
INCIDENTS: dict[str, Incident] = {}


def _incident(function: Incident) -> Incident:
    INCIDENTS[function.__name__] = function
    return function


async def undergo(stage: Stage, incident: str, job_id: str, **correction: Any) -> None:
    await INCIDENTS[incident](Job(stage, job_id, correction))
    await stage.settle()


@_incident
async def nothing(job: Job) -> None:
    await job.stage.start_worker()


@_incident
async def automatic_retry(job: Job) -> None:
    await job.run_into("down")
    set_flag("down", False)


@_incident
async def timeout(job: Job) -> None:
    await job.run_into("slow")
    await asyncio.sleep(TIMEOUT_S * 1.6)
    set_flag("slow", False)


@_incident
async def jobs_retry(job: Job) -> None:
    await job.fail()
    await job.stage.command("jobs retry", job.id)


@_incident
async def jobs_clone(job: Job) -> None:
    await job.fail()
    await job.stage.command("jobs clone", job.id)


@_incident
async def jobs_change(job: Job) -> None:
    await job.fail_once_and_stop()
    payload = (await job.stage.client.jobs.get(job.id)).payload | job.correction
    await job.stage.command("jobs change", job.id, "--payload", json.dumps(payload))
    await job.stage.start_worker(release="v1")


@_incident
async def jobs_cancel(job: Job) -> None:
    await job.run_into("slow")
    await job.stage.command("jobs cancel", job.id)
    await asyncio.sleep(TIMEOUT_S / 2)
    set_flag("slow", False)


@_incident
async def dlq_replay(job: Job) -> None:
    await job.fail()
    await job.stage.command("dlq replay --all")


@_incident
async def dlq_merge(job: Job) -> None:
    await job.fail()
    await job.stage.command("dlq replay", job.id, "--merge", json.dumps(job.correction))


@_incident
async def undone_cancel(job: Job) -> None:
    await job.fail_once_and_stop()
    cancellation = await job.stage.command("jobs cancel --queue default")
    if operation := json.loads(cancellation.output.splitlines()[0]).get("undo"):
        await job.stage.command("undo", operation)
    await job.stage.start_worker(release="v1")


@_incident
async def other_settings(job: Job) -> None:
    await job.interrupt()
    await job.stage.start_worker({"token": "new token"}, release="v1")


@_incident
async def killed_worker(job: Job) -> None:
    await job.interrupt(kill=True)
    await job.stage.start_worker(release="v1")


@_incident
async def killed_node(job: Job) -> None:
    await job.fail_once_and_stop()
    await job.stage.restart_node()
    await job.stage.start_worker(release="v1")


@_incident
async def deploy(job: Job) -> None:
    await job.interrupt()
    await job.stage.start_worker(FIXED, release="v2")


@_incident
async def recorded_deploy(job: Job) -> None:
    await job.stage.record_deploy("v1")
    await job.interrupt()
    await job.stage.record_deploy("v2", FIXED)
    await job.stage.start_worker(FIXED, release="v2")


@_incident
async def hotfix_and_retry(job: Job) -> None:
    await job.fail()
    await job.stage.replace_workers(FIXED, release="v2")
    await job.stage.command("jobs retry", job.id)


@_incident
async def plan(job: Job) -> None:
    await job.fail_once_and_stop()
    await job.stage.command("apps plan", job.stage.target, settings=FIXED)
    await job.stage.command("jobs check-replay", job.stage.target, settings=FIXED)
    await job.stage.start_worker(release="v1")
