"""What a resting worker has shown about the tasks that it does not rest from.

A resting worker skips the backlog, so it reaches the jobs of other tasks long before any peer, and
it may be broken for them too. Until it has completed such a task, it gets only probes of the task.
That applies only while a peer is taking jobs.
Times are monotonic milliseconds, unless a comment says otherwise.

One probe runs at a time for all those tasks together. After a probe that does not succeed, the
worker pauses. These pauses grow fourfold from a second to ten minutes, and a success resets them.
"""

from dataclasses import dataclass, field

from cluster.actors.dispatch.available_worker_index import LaneKey
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.tables import Job

# Each failed probe can cost a job, so these pauses grow faster than those of a streak.
PAUSE_MIN_MS = 1_000
PAUSE_FACTOR = 4
PAUSE_MAX_MS = 600_000


@dataclass(slots=True)
class Probation:
    """All tasks of a worker share one probe and one pause."""

    first_started_ms: int  # When the streak's first failed attempt started, in the log's time.
    proven: set[LaneKey] = field(default_factory=set)  # Their latest job here has succeeded.
    pause_ms: int = 0
    pause_end_ms: int = 0
    probe_id: int = 0
    probe_ms: int = 0
    probe_lane: LaneKey | None = None

    def add_end(self, job: Job) -> bool:
        """Return whether the job's end is news. A worker that has just broken still completes the
        jobs that it had started, so those prove nothing."""
        lane = job.spec_row.lane
        if job.state != lifecycle.COMPLETED:
            return self.add_failure(lane)
        return self.add_success(lane, job.started_ms)

    def add_success(self, lane: LaneKey, started_ms: int) -> bool:
        """Return whether the success of a job or step is news."""
        if lane in self.proven or started_ms <= self.first_started_ms:
            return False
        self.proven.add(lane)
        if lane == self.probe_lane:
            self.probe_id = self.pause_ms = self.pause_end_ms = 0
            self.probe_lane = None
        return True

    def add_failure(self, lane: LaneKey) -> bool:
        """Return whether the failure is news."""
        was_proven = lane in self.proven
        self.proven.discard(lane)
        return was_proven

    def begin_pause(self, now_ms: int) -> None:
        """Note that the probe has ended in any other way than a success."""
        self.probe_id = 0
        self.pause_ms = min(max(PAUSE_FACTOR * self.pause_ms, PAUSE_MIN_MS), PAUSE_MAX_MS)
        self.pause_end_ms = now_ms + self.pause_ms
