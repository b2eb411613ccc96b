"""Logs the tasks that wait in a worker's queues because no worker has registered them.

The cluster sends a worker only the tasks that it knows, so Celery never gets to report the others.
"""

import asyncio
import logging
from collections.abc import Container
from contextlib import suppress

from quorate.errors import QuorateError

from .cluster import Cluster

logger = logging.getLogger("quorate.broker")

FIRST_SECONDS, INTERVAL_SECONDS = 2.0, 30.0


async def report_unknown_tasks(
    cluster: Cluster, queues: Container[str], known_tasks: Container[str]
) -> None:
    """Runs until it is cancelled. A task is logged once for as long as it has waiting jobs."""
    reported, seconds = set[tuple[str, str]](), FIRST_SECONDS
    while True:
        await asyncio.sleep(seconds)
        seconds = min(2 * seconds, INTERVAL_SECONDS)
        with suppress(QuorateError):  # The worker's connection reports an outage.
            held = await cluster.client.transport.json(
                "GET", "/v1/jobs/held", params={"limit": 500}
            )
            unknown = {
                (each["name"], each["queue"])
                for each in held["items"]
                if each["reason"] == "no_worker"
                and each["queue"] in queues
                and each["name"] not in known_tasks
            }
            for name, queue in sorted(unknown - reported):
                logger.error(
                    "An unregistered task of type %r is waiting in the queue %r. It stays PENDING "
                    "until a worker of that queue knows it. Import the task's module in a worker, "
                    "or cancel its jobs.",
                    name,
                    queue,
                )
            reported = unknown
