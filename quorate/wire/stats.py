"""Response types for cluster-wide job and worker counts."""

from .base import Answer


class QueueCounts(Answer):
    scheduled: int
    ready: int
    retrying: int
    running: int
    sleeping: int = 0


class StatsAnswer(Answer):
    """`queue_length` counts jobs that could start now; totals run since the cluster began.
    `sleeping` counts the durable functions that sleep or wait. They use no slot, and are in no
    other count of their queue, although their status is running or pending."""

    queue_length: int
    active_workers: int
    jobs_by_status: dict[str, int]
    queues: dict[str, QueueCounts]
    totals: dict[str, int]
    slots_total: int
    slots_used: int
    dead_letters: int
    leader: str | None
    index: int
    sleeping: int = 0
