"""Counts the alert notifications in their queue, which an application may use too.

Jobs are counted by queue and by task, but not by both. Another queue may hold jobs of the same
task, so each count is bounded by the number of live notifications.
"""

from typing import NamedTuple

from cluster.machine.stored.jobs.storage.rows import QueueRow
from cluster.machine.tables import Tables


class NotificationCounts(NamedTuple):
    """`pending` includes `ready`."""

    pending: int = 0
    ready: int = 0
    running: int = 0


def notifications_in(tables: Tables, queue: QueueRow) -> NotificationCounts:
    """Return how many of the queue's jobs are alert notifications."""
    rows = [tables.specs[spec] for spec in queue.notification_specs]
    if not rows:
        return NotificationCounts()
    task = rows[0].task
    live = sum(row.jobs for row in rows)
    running = min(task.running, queue.running, live)
    pending = live - running
    return NotificationCounts(pending, min(task.ready, queue.ready, pending), running)
