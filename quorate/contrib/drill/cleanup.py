"""Removes everything that a drill has put into its queue."""

import contextlib

from ...clients.client import Client
from ...errors import NotFound

PAGE = 500
# Enough for half a million dead letters, from a large drill whose jobs expired. It is bounded
# because something may keep submitting.
ROUNDS_MAX = 1_000


async def clean_up_queue(client: Client, queue: str) -> list[str]:
    """Cancels the jobs of `queue`, purges its dead letters and deletes the schedule of the same
    name. Returns a description of each leftover. Finished jobs stay in the history."""
    with contextlib.suppress(NotFound):
        await client.schedules.delete(queue)
    for _ in range(ROUNDS_MAX):
        cancelled = await client.jobs.cancel_many(queue=queue)
        dead_letter_ids = [
            job.job_id for job in (await client.dlq.list(queue=queue, limit=PAGE)).items
        ]
        if dead_letter_ids:
            await client.dlq.purge(dead_letter_ids)
        if not cancelled and not dead_letter_ids:
            return []
    leftovers = dict((await client.stats())["queues"].get(queue, {}))
    leftovers["dead"] = len((await client.dlq.list(queue=queue, limit=PAGE)).items)
    return [f"{count} jobs {name} in queue {queue}" for name, count in leftovers.items() if count]
