"""The interface between the HTTP API (`cluster.api`) and the rest of a node."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakValueDictionary

from cluster.actors.durable_step_backpressure import StepCapacity
from cluster.actors.expiring_keys import ExpiringKeys
from cluster.actors.health.checks import Probes
from cluster.actors.health.node_health import NodeHealth
from cluster.actors.key_sightings import KeySightings
from cluster.actors.proposals.quota_reservations import QuotaRefusal, QuotaReservations
from cluster.clock import Clock
from cluster.consensus.network.certificate_files import CertificateFiles
from cluster.insight.scaling.recommendation_service import ScalingService
from cluster.projections.worker_losses import WorkerLosses
from cluster.utils.node_warning import NodeWarning

if TYPE_CHECKING:
    from cluster.actors.alerts.overdue_attempts import OverdueAttempts
    from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
    from cluster.actors.dispatch.worker_resources import WorkerResources
    from cluster.actors.history.gap_fetcher import HistoryGapFetcher
    from cluster.actors.history.member_removal_check import RemovalCheck
    from cluster.actors.maintenance.backup_scheduler import BackupScheduler
    from cluster.actors.maintenance.feature_level_upgrader import FeatureLevelUpgrader
    from cluster.actors.maintenance.standby_region_monitor import RegionMonitor
    from cluster.actors.payloads.tenant_key_cache import DataKeys
    from cluster.actors.proposals.proposer import Proposer
    from cluster.actors.proposals.result_waiters import ResultWaiters
    from cluster.actors.proposals.submission_merging import SubmissionBatcher
    from cluster.actors.schedules.fire_time_calculator import FireTimeCalculator
    from cluster.actors.settings_reloader import SettingsReloader
    from cluster.actors.storage.account import StorageAccount
    from cluster.actors.storage.room_gate import RoomGate
    from cluster.actors.time.clock_skew_monitor import ClockSkewMonitor
    from cluster.actors.time.time_corrector import TimeCorrector
    from cluster.actors.workers.live_progress_and_logs import LiveJobOutput
    from cluster.actors.workers.long_polls import PollingWorkers
    from cluster.actors.workers.registry import WorkerRegistry
    from cluster.backup.node_interface import BackupSource
    from cluster.history import History
    from cluster.projections.metrics import Metrics
    from cluster.projections.pause_intervals import PauseIntervals
    from cluster.projections.time_series import TimeSeries
    from cluster.raft_state import RaftState
    from cluster.settings import Settings
    from cluster.vitals import Vitals


class CellHooks(Protocol):
    """The interface through which the HTTP API routes requests between cells. It is implemented and
    documented by `cluster.cells.node_integration.CellRuntime`. The API's types appear as `Any`,
    because this layer cannot import them.
    """

    @property
    def is_ready(self) -> bool: ...
    @property
    def is_replaced(self) -> bool: ...
    async def forward(self, request: Any, served: Any, who: Any) -> Any: ...
    def wrap_handler(self, endpoint: Any, handler: Any) -> Any: ...
    def problem_with(self, queue: str) -> Any: ...
    def unready(self) -> Any: ...
    def silences_s(self) -> dict[str, float]: ...
    def cells_below(self, level: int) -> list[str]: ...
    def differences_of(self, cell: str) -> str: ...
    def warnings(self) -> list[NodeWarning]: ...
    def update(self) -> None: ...
    async def close(self) -> None: ...


@dataclass
class Services:
    """The parts of a node that the HTTP API uses. `cluster.node` builds this object."""

    settings: Settings
    clock: Clock
    raft: RaftState
    proposer: Proposer
    registry: WorkerRegistry
    polls: PollingWorkers
    waiters: ResultWaiters
    live: LiveJobOutput
    history: History
    metrics: Metrics
    clocks: ClockSkewMonitor
    planner: FireTimeCalculator
    submissions: SubmissionBatcher
    backups: BackupSource
    upgrades: FeatureLevelUpgrader
    vitals: Vitals
    fetcher: HistoryGapFetcher
    holders: RemovalCheck
    corrector: TimeCorrector
    ready: ReadyQueues
    worker_resources: WorkerResources
    overdue: OverdueAttempts
    series: TimeSeries
    pause_intervals: PauseIntervals
    storage: StorageAccount
    room: RoomGate
    # On the leader, by incident id, since when the alert's threshold is no longer reached.
    incidents_clear_since_ms: dict[int, int] = field(default_factory=dict)
    quota_reservations: QuotaReservations = field(default_factory=QuotaReservations)
    # The latest refusal by each tenant and name of a quota.
    quota_refusals: dict[tuple[str, str], QuotaRefusal] = field(default_factory=dict)
    # The latest refusal by each queue's limit of pending jobs, oldest first.
    queue_refusals: dict[str, QuotaRefusal] = field(default_factory=dict)
    worker_losses: WorkerLosses = field(default_factory=WorkerLosses)
    # Held during a full scan of the state.
    full_scan_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    # Held while a pool is scaled in, so that concurrent requests do not choose the same workers.
    scale_in_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    # The stored forms that the latest requests have chosen for their keys; see `key_namespaces`.
    key_choices: OrderedDict[object, str] = field(default_factory=OrderedDict)
    key_locks: WeakValueDictionary[str, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    draining: bool = False
    log_readers: int = 0  # The number of log replays in progress.
    # When each rule or hook was last logged for starting a job without its key.
    keyless_logged_ms: dict[str, int] = field(default_factory=dict)
    # Warnings about kept files in the store of large outputs, and when each one expires.
    store_warnings: dict[str, int] = field(default_factory=dict)
    backup_scheduler: BackupScheduler | None = None  # None if no backup destination is configured.
    cells: CellHooks | None = None  # None unless this cluster is one of several cells.
    reloader: SettingsReloader | None = None  # None if the node is embedded.
    region_watch: RegionMonitor | None = None
    api_certificate: CertificateFiles | None = None  # None without https.

    def __post_init__(self) -> None:
        self.step_capacity = StepCapacity(
            lambda: self.raft.state,
            self.settings,
            self.storage.fill_for_steps,
            self.storage.has_memory_for_steps,
        )
        probes = Probes(self.raft, self.clock, self.vitals, self.storage, self.history)
        self.health = NodeHealth(probes, lambda: self.draining, self.clocks.api_errors.copy)
        self.room.expects_handover = self.health.expects_handover
        text = "1 while this node fails the health check"
        self.metrics.add_gauge("quorate_health_check_failing", text, "check", self.health.gauge)
        self.registry.returning.is_loop_saturated = self.vitals.loop.busy.is_saturated
        self.metrics.add_gauges(self.step_capacity.gauges)
        self.expiring_keys = ExpiringKeys(lambda: self.raft.state.tables.keys, self.clock)
        self.metrics.add_gauge(
            "quorate_key_expires_in_seconds",
            "Time left for an API key that is in use and about to expire",
            "key",
            self.expiring_keys.seconds_left,
        )
        self.key_sightings = KeySightings(lambda: self.raft.state, self.clock)
        self.metrics.add_gauge(
            "quorate_ended_key_presented",
            "1 for a revoked or expired API key that was presented in the last 15 minutes",
            "key",
            self.key_sightings.gauge,
        )
        self.scaling = ScalingService(
            self.raft, self.ready, self.clock, self.history.totals,
            self.settings.scaling_target_seconds,
            self.history if self.settings.scaling_patterns else None,
        )  # fmt: skip
        self.registry.capacity.preemption_costs.run_times = self.scaling.times
        self.metrics.add_source(self.scaling.take)
        self.metrics.add_source(self.registry.usage_metrics)
        self.raft.on_restored(self.worker_losses.reset)
        self.raft.on_effects(
            lambda effects, _: self.worker_losses.feed(self.raft.state, effects),
            "workers_changed",
            "workers_departed",
        )

    @property
    def data_keys(self) -> DataKeys:
        return self.proposer.sealer.data_keys
