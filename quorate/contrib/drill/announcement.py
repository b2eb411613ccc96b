"""How others see that a drill runs, and stop it: a job that nobody runs.

It waits in the drill's queue with a tag, so `quorate jobs list --tag quorate-drill` and every page
that lists jobs shows it, with who began what. Its unique key allows one drill at a time. Cancelling
it, from anywhere, ends the drill; its expiry ends a drill that was forgotten. What a killed drill
left is found after that, too: by the dead letter that its announcement becomes, and its schedule.
"""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import socket
from collections.abc import Sequence
from datetime import timedelta

from ...clients.client import Client
from ...clients.views import JobView
from ...errors import Conflict, NotFound, Unavailable
from .cleaning import clean
from .step import DrillError

TAG = "quorate-drill"
NAME = "drill.announcement"
LOOK_SECONDS = 1.0


async def announce(client: Client, drill: str, queue: str, minutes: float) -> str:
    """The job's id. DrillError when another drill runs."""
    payload = {
        "drill": drill,
        "by": f"{_user()}@{socket.gethostname()}",
        "stop": "quorate drill abort, or cancel this job",
    }
    try:
        handle = await client.submit(
            NAME,
            payload,
            queue=queue,
            tags=[TAG],
            key=TAG,
            key_ttl=0,
            on_conflict="reject",
            queue_timeout=timedelta(minutes=minutes),
        )
    except Conflict as error:
        raise DrillError(
            f"another drill runs ({error}); end it with: quorate drill abort"
        ) from None
    return handle.id


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container without a name for its user
        return "unknown"


async def standing(client: Client) -> Sequence[JobView]:
    """The announcements of drills that run."""
    return (await client.jobs.list(status="pending", name=NAME, tag=TAG)).items


async def _forgotten(client: Client) -> set[str]:
    """The queues of drills that did not clean up and whose announcement has expired or was
    cancelled. Dead letters may be purged by anybody: the schedule is there all the same."""
    expired = {job.queue for job in (await client.dlq.list(name=NAME, limit=500)).items}
    schedules = client.schedules.iterate()
    return expired | {
        s.schedule_id async for s in schedules if TAG in s.tags and s.schedule_id == s.queue
    }


async def until_withdrawn(client: Client, job_id: str) -> str:
    """Returns, with the reason, once the announcement does not stand any more."""
    while True:
        try:
            job = await client.jobs.get(job_id)
        except Unavailable:  # part of many a drill
            await asyncio.sleep(LOOK_SECONDS)
            continue
        except NotFound:
            return "its announcement is gone"
        if job.status == "failed":  # it has expired
            return "its time is up (--minutes)"
        if job.finished:
            return "its announcement was cancelled"
        await asyncio.sleep(LOOK_SECONDS)


async def end_all(client: Client) -> dict[str, list[str]]:
    """Withdraws every announcement and cleans up after drills that were killed; their queues."""
    queues = []
    for job in await standing(client):
        with contextlib.suppress(Conflict):  # it has ended meanwhile
            await client.jobs.cancel(job.job_id)
        queues.append(job.queue)
    queues += sorted(await _forgotten(client) - set(queues))
    for queue in queues:
        await clean(client, queue)
    if queues:  # workers whose drill was killed go on without it
        for worker in await client.workers.list():
            if set(worker.queues) <= set(queues):
                with contextlib.suppress(NotFound):  # it has left by itself
                    await client.workers.drain(worker.worker_id)
    return {"queues": queues}
