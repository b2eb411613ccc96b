"""Manages the marker job (the announcement) that makes a running drill visible and lets anyone stop
it.

No worker runs this job. It waits in the drill's queue, where `quorate jobs list --tag
quorate-drill` shows who started which drill. Its unique key allows one drill at a time. The drill
ends when the job is cancelled or expires. The leftovers of a killed drill can still be found later,
through the expired job's dead letter or the drill's schedule.
"""

import asyncio
import contextlib
import getpass
import socket
from collections.abc import Sequence
from datetime import timedelta

from ...clients.client import Client
from ...clients.response_types import JobView
from ...errors import Conflict, NotFound, Unavailable
from .cleanup import clean_up_queue
from .step import DrillError

TAG = "quorate-drill"
NAME = "drill.announcement"
POLL_SECONDS = 1.0


async def submit_marker_job(client: Client, drill: str, queue: str, minutes: float) -> str:
    """Submits the marker job and returns its id. Raises DrillError if another drill is running."""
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
            f"another drill is running ({error}); end it with: quorate drill abort"
        ) from None
    return handle.id


def _user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # A container whose user has no name.
        return "unknown"


async def running_markers(client: Client) -> Sequence[JobView]:
    """Returns the marker jobs of running drills."""
    return (await client.jobs.list(status="pending", name=NAME, tag=TAG)).items


async def _abandoned_queues(client: Client) -> set[str]:
    """Returns the queues of drills that did not clean up and whose marker job has ended. It also
    checks schedules, because anyone may purge the dead letters."""
    expired = {job.queue for job in (await client.dlq.list(name=NAME, limit=500)).items}
    schedules = client.schedules.iterate()
    return expired | {
        s.schedule_id async for s in schedules if TAG in s.tags and s.schedule_id == s.queue
    }


async def wait_for_marker_end(client: Client, job_id: str) -> str:
    """Waits until the marker job has ended, and returns the reason."""
    while True:
        try:
            job = await client.jobs.get(job_id)
        except Unavailable:  # Expected during many drills.
            await asyncio.sleep(POLL_SECONDS)
            continue
        except NotFound:
            return "the job that marks the drill as running no longer exists"
        if job.status == "failed":  # The marker job has expired.
            return "its time is up (--minutes)"
        if job.finished:
            return "the job that marks the drill as running was cancelled"
        await asyncio.sleep(POLL_SECONDS)


async def abort_all_drills(client: Client) -> dict[str, list[str]]:
    """Cancels every marker job and cleans up after killed drills. Returns their queues."""
    queues = []
    for job in await running_markers(client):
        with contextlib.suppress(Conflict):  # The job has ended meanwhile.
            await client.jobs.cancel(job.job_id)
        queues.append(job.queue)
    queues += sorted(await _abandoned_queues(client) - set(queues))
    for queue in queues:
        await clean_up_queue(client, queue)
    if queues:  # The workers of a killed drill may still be running.
        for worker in await client.workers.list():
            if set(worker.queues) <= set(queues):
                with contextlib.suppress(NotFound):  # The worker has left by itself.
                    await client.workers.drain(worker.worker_id)
    return {"queues": queues}
