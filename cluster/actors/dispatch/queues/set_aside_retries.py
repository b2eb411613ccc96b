"""The ready retries that wait outside their lines, because they avoid every free worker.

`RetryRouter` moves retries here and back. No order includes these lanes, so they block no other
job. They exist only on the leader.
"""

from collections.abc import Iterator
from typing import NamedTuple

from cluster.actors.dispatch.queues.lanes import READY, Lane
from cluster.machine.stored.durable.rows import FailedTries
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.tables import Job

# Other workers may always have more urgent jobs, or never enough resources at once.
WAIT_MAX_MS = 600_000


class RetryGroup(NamedTuple):
    """Retries that avoid the same workers."""

    lane: tuple[str, str]
    wants: Wants | None
    tries: FailedTries


class RetryLane(Lane):
    """The retries of one group. `avoided_slots` counts the free slots that they may not use."""

    __slots__ = ("avoided_slots",)

    def __init__(self, group: RetryGroup) -> None:
        super().__init__(*group.lane)
        self.wants = group.wants
        self.avoided_slots = 0


class FirstWait(NamedTuple):
    job: Job  # Each attempt has its own row.
    at_ms: int


class SetAsideRetries:
    def __init__(self) -> None:
        self.lanes: dict[RetryGroup, RetryLane] = {}
        self._first_waits: dict[int, FirstWait] = {}  # By job id.

    def add(self, group: RetryGroup, job: Job, now_ms: int) -> RetryLane:
        lane = self.lanes.get(group)
        if lane is None:
            lane = self.lanes[group] = RetryLane(group)
        lane.insert(job.spec_row.spec.priority, [job])
        first_wait = self._first_waits.get(job.id)
        if first_wait is None or first_wait.job is not job:
            self._first_waits[job.id] = FirstWait(job, now_ms)
        return lane

    def take(self, group: RetryGroup, count: int) -> list[Job]:
        """Remove the first `count` retries of the group, and the group itself once it is empty."""
        lane = self.lanes[group]
        jobs: list[Job] = []
        while len(jobs) < count and (head := lane.head()) is not None:
            jobs += lane.take(head[0], None, count - len(jobs))
        if lane.head() is None:
            del self.lanes[group]
        return jobs

    def has_waited_too_long(self, job_id: int, now_ms: int) -> bool:
        first_wait = self._first_waits.get(job_id)
        if first_wait is None or first_wait.job.state != READY:
            return False
        return now_ms >= first_wait.at_ms + WAIT_MAX_MS

    def forget_departed(self) -> None:
        waits = self._first_waits.items()
        self._first_waits = {job_id: each for job_id, each in waits if each.job.state == READY}

    def of_task(self, key: tuple[str, str]) -> Iterator[RetryLane]:
        return (lane for lane in self.lanes.values() if lane.key == key)
