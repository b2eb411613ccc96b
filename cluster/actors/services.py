"""What the HTTP edge may ask of a node: the one seam between `cluster.api` and everything below.

Errors that `propose` and the worker registry raise are here too, so that the edge maps each to a
status once.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from cluster.actors.backlogs import Backlogs
from cluster.actors.proposals.under_way import UnderWay
from cluster.actors.step_room import StepRoom
from cluster.insight.scaling.scaling import Scaling

if TYPE_CHECKING:
    from cluster.actors.dispatch.assigned import Assigned
    from cluster.actors.dispatch.queues.ready import ReadyQueues
    from cluster.actors.history.fetcher import Fetcher
    from cluster.actors.history.holders import Holders
    from cluster.actors.maintenance.backup_scheduler import BackupScheduler
    from cluster.actors.maintenance.upgrader import Upgrader
    from cluster.actors.payloads.data_keys import DataKeys
    from cluster.actors.proposals.proposer import Proposer
    from cluster.actors.proposals.submissions import Submissions
    from cluster.actors.proposals.waiters import Waiters
    from cluster.actors.schedules.planner import Planner
    from cluster.actors.time.clock_watch import ClockWatch
    from cluster.actors.time.time_corrector import TimeCorrector
    from cluster.actors.workers.live_output import LiveBoard
    from cluster.actors.workers.polls import PollingWorkers
    from cluster.actors.workers.registry import WorkerRegistry
    from cluster.backup.source import Source
    from cluster.clock import Clock
    from cluster.history import History
    from cluster.projections.closures import Closures
    from cluster.projections.metrics import Metrics
    from cluster.projections.time_series import TimeSeries
    from cluster.raft_state import RaftState
    from cluster.settings import Settings
    from cluster.vitals import Vitals


class NotLeader(Exception):
    """This node does not lead (any more); nothing was changed. `leader_http` may be None."""

    def __init__(self, leader_http: str | None) -> None:
        super().__init__(f"not the leader; leader: {leader_http}")
        self.leader_http = leader_http


class Overloaded(Exception):
    """Too much is waiting already; nothing was changed. Try again after `retry_after_s`."""

    def __init__(self, reason: str, retry_after_s: int = 1) -> None:
        super().__init__(reason)
        self.retry_after_s = retry_after_s


class DiskFull(Overloaded):
    """A majority of disks, or the leader's, takes no more; nothing was changed."""


class OutcomeUnknown(Exception):
    """The proposal may or may not commit; retry with the same idempotency key."""


class LevelTooLow(Exception):
    """A member of an older release could not read this; nothing was changed."""

    def __init__(self, command: str, needed: int, level: int) -> None:
        self.cure = (
            f"needs feature level {needed}, the cluster is at {level}: run releases that "
            "know it on all nodes, then `quorate cluster upgrade`"
        )
        super().__init__(f"{command} {self.cure}")


class AttemptError(Struct, array_like=True, frozen=True, gc=False):
    """A failure as a worker reports it, in wire order."""

    job_id: int
    attempt: int
    error_type: str
    error_message: str
    retryable: bool = True
    log: str | None = None
    retry_after_ms: int | None = None  # when a retry is of use, if the worker knows
    postpones: bool = False  # it is too early for the job: nothing has failed


class Sink(Protocol):
    """Where a worker's connection takes what the leader sends. Calls never block or raise."""

    def send_jobs(self, jobs: Assigned) -> None: ...
    def send_cancel(self, attempts: list[tuple[int, int]]) -> None: ...
    def send_stop(self, attempts: list[tuple[int, int]]) -> None:
        """As a cancellation, but the worker shall say how each of them ended."""

    def send_woken(self, attempts: list[tuple[int, int]]) -> None:
        """Something has ended that the functions of these waited for."""

    def send_drain(self) -> None: ...
    def heard(self) -> None:
        """The worker lives, although it says nothing here."""

    def close_moved(self, leader_http: str | None) -> None:
        """This node leads no more: tell the worker where to go and close."""


@dataclass
class Services:
    """Everything the edge uses. Built by the node's composition root."""

    settings: Settings
    clock: Clock
    raft: RaftState
    proposer: Proposer
    registry: WorkerRegistry
    polls: PollingWorkers
    waiters: Waiters
    live: LiveBoard
    history: History
    metrics: Metrics
    clocks: ClockWatch
    planner: Planner
    submissions: Submissions
    backups: Source
    upgrades: Upgrader
    vitals: Vitals
    fetcher: Fetcher
    holders: Holders
    corrector: TimeCorrector
    ready: ReadyQueues
    series: TimeSeries
    closures: Closures
    under_way: UnderWay = field(default_factory=UnderWay)
    backlogs: Backlogs = field(default_factory=Backlogs)
    looking_through: asyncio.Lock = field(default_factory=asyncio.Lock)  # the whole state
    draining: bool = False
    log_readers: int = 0  # who apply the log beside the cluster
    backup_scheduler: BackupScheduler | None = (
        None  # of backups; None where there is no folder for them
    )

    def __post_init__(self) -> None:
        self.step_room = StepRoom(lambda: self.raft.state, self.settings)
        self.metrics.add_gauges(self.step_room.gauges)
        self.scaling = Scaling(
            self.raft, self.ready, self.registry, self.clock, self.history.totals,
            self.settings.scaling_target_seconds,
        )  # fmt: skip
        self.registry.capacity.stakes.run_times = self.scaling.times
        self.metrics.add_source(self.scaling.take)

    @property
    def data_keys(self) -> DataKeys:
        return self.proposer.sealer.data_keys
