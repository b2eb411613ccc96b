"""Lets the leader's waits for missing code count skipped time.

Three duties poll for jobs that no worker may run, and act after a wait: `release_wait_seconds`,
`deploy_wait_seconds`, and the delay after a stopped replay. Polls see no skipped time, so the
simulation makes these checks itself, but only while they may find something.
"""

from typing import Any

from cluster.actors.applications.stopped_functions import next_try_ms
from cluster.actors.applications.stored_work import ready_job_ids, withheld_lanes
from cluster.actors.dispatch.missing_release_timeout import MissingReleaseMonitor
from cluster.actors.dispatch.missing_step_timeout import MissingStepMonitor
from cluster.services.applications.keeper import ApplicationKeeper

from .node_clock import NodeClock
from .patch_running_loop import LEAP_S_MIN, NEVER
lazy from .node import SimulatedNode

CHECK_MS = 5_000


class WaitsForCode:
    """The checks of one process of a node."""

    def __init__(self, node: SimulatedNode[Any]) -> None:
        self._node = node
        duties: dict[type, Any] = {type(each): each for each in node.leader_duties._actors}
        self._releases: MissingReleaseMonitor = duties[MissingReleaseMonitor]
        self._steps: MissingStepMonitor = duties[MissingStepMonitor]
        self._keeper: ApplicationKeeper = duties[ApplicationKeeper]
        self._checked_index = self._checked_ms = 0
        clock = NodeClock(node.cluster.clock)
        clock.monotonic_ms = clock.elapsed_ms  # type: ignore[method-assign]
        self._releases._clock = self._steps._clock = clock

    def next_s(self) -> float:
        """Returns the seconds until the next check. A check follows a leap, so it is never due
        sooner than the shortest leap."""
        if not self._needs_check():
            return NEVER
        return max(self._ms_until_check() / 1000, LEAP_S_MIN)

    def leapt(self) -> None:
        """Makes the duties check now, if that is due."""
        if self._ms_until_check() > 0 or not self._needs_check():
            return
        self._checked_index = self._node.raft.applied_index
        self._checked_ms = self._node.clock.now_ms()
        for duty in (self._releases, self._steps, self._keeper):
            duty._cancel_timer()
            duty.tell("check")

    def _ms_until_check(self) -> int:
        return self._checked_ms + CHECK_MS - self._node.clock.now_ms()

    def _needs_check(self) -> bool:
        if self._releases._missing_since_ms or self._steps._since_ms:
            return True
        node, tables = self._node, self._node.raft.state.tables
        if not (node.ready_queues.has_placed or tables.workflows.usage.total):
            return False
        if not any(queue.ready for queue in tables.queues.values()):
            return False
        return node.raft.applied_index != self._checked_index or self._has_delayed_replay()

    def _has_delayed_replay(self) -> bool:
        state = self._node.raft.state
        for lane, _ in withheld_lanes(self._node.ready_queues):
            jobs = filter(None, map(state.tables.jobs.get, ready_job_ids(lane)))
            if any(next_try_ms(state, job) > self._checked_ms for job in jobs):
                return True
        return False
