"""Tells the watchers of jobs that have failed for good because their worker was lost.

A dead worker reports nothing, so the other workers of its tasks read the dead letters. A record in
the cluster marks a failure as reported. It is written afterwards, because this worker may die too.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from msgspec import Raw

from ..application.telemetry_observers import notify_lost
from ..clients.client import Client
from ..errors import AccessDenied, QuorateError
from ..wire import decoders
from ..wire.base import Page
from ..wire.broker import NewRecord, RecordChanges, RecordQuery
from ..wire.jobs import JobView

logger = logging.getLogger("quorate.worker")

WORKER_LOST = "worker_lost"
AGE_MAX = timedelta(days=1)
# A new worker often replaces one that has just died, so it looks more often at first.
FIRST_PAUSE_SECONDS = 1
PAUSE_SECONDS_MAX = 120
QUERY = {"error": WORKER_LOST, "limit": 500, "preview": 100, "consistency": "stale"}


async def report_lost_jobs(
    connect: Callable[[], Client], tasks: set[str], queues: list[str]
) -> None:
    """Runs as long as the worker does."""

    def serves(job: JobView) -> bool:
        return job.name in tasks and ("*" in queues or job.queue in queues)

    reported: set[str] = set()
    pause = FIRST_PAUSE_SECONDS
    while True:
        try:
            async with connect() as client:
                jobs = {_mark_of(job): job for job in await _recently_lost(client) if serves(job)}
                reported &= jobs.keys()
                for mark in sorted(jobs.keys() - reported):
                    is_new = not await _is_marked(client, mark)
                    reported.add(mark)
                    if is_new:
                        await asyncio.to_thread(notify_lost, jobs[mark])
                        await _set_mark(client, mark)
        except QuorateError as error:
            logger.info("the jobs of lost workers could not be reported yet: %s", error)
        except Exception:
            logger.exception("the jobs of lost workers could not be reported")
        await asyncio.sleep(pause)
        pause = min(2 * pause, PAUSE_SECONDS_MAX)


async def _recently_lost(client: Client) -> list[JobView]:
    response = await client.transport.request("GET", "/v1/dlq", params=QUERY)
    since = datetime.now(UTC) - AGE_MAX
    return [
        job
        for job in decoders.decode(response.body, type=Page[JobView]).items
        if job.error_type == WORKER_LOST and job.finished_at and job.finished_at > since
    ]


def _mark_of(job: JobView) -> str:
    return f"{job.queue}/reported-loss/{job.id}/{job.attempt}"


async def _is_marked(client: Client, mark: str) -> bool:
    with suppress(AccessDenied):  # An API key for single queues cannot use records.
        query = RecordQuery({mark: 0})
        found = await client.transport.json("POST", "/v1/broker/records/read", query)
        return bool(found["items"])
    return False


async def _set_mark(client: Client, mark: str) -> None:
    record = NewRecord(mark, Raw(b"true"), 2 * AGE_MAX.total_seconds())
    with suppress(AccessDenied):
        await client.transport.json("POST", "/v1/broker/records", RecordChanges(record))
