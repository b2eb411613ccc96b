"""The parts of a node, through which `cluster.services` and `cluster.api` reach it."""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakValueDictionary

from cluster.actors.proposals.quota_reservations import QuotaRefusal, QuotaReservations
from cluster.clock import Clock
from cluster.consensus.network.certificate_files import CertificateFiles
from cluster.utils.node_warning import NodeWarning

if TYPE_CHECKING:
    from cluster.actors.alerts.overdue_attempts import OverdueAttempts
    from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
    from cluster.actors.dispatch.worker_resources import WorkerResources
    from cluster.actors.durable_step_backpressure import StepCapacity
    from cluster.actors.expiring_keys import ExpiringKeys
    from cluster.actors.health.node_health import NodeHealth
    from cluster.actors.history.gap_fetcher import HistoryGapFetcher
    from cluster.actors.history.member_removal_check import RemovalCheck
    from cluster.actors.key_sightings import KeySightings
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
    from cluster.insight.scaling.recommendation_service import ScalingService
    from cluster.projections.metrics import Metrics
    from cluster.projections.pause_intervals import PauseIntervals
    from cluster.projections.time_series import TimeSeries
    from cluster.projections.worker_losses import WorkerLosses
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
    def differences_of(self, cell: str) -> str: ...
    def warnings(self) -> list[NodeWarning]: ...
    def update(self) -> None: ...
    async def close(self) -> None: ...


class Singletons(dict[type, Any]):
    """Holds one instance of each type that keeps state between requests, such as a cache."""

    def of[T](self, kind: type[T]) -> T:
        """Returns the instance of this type, and creates it on first use."""
        if kind not in self:
            self[kind] = kind()
        return self[kind]  # type: ignore[no-any-return]

    async def close(self) -> None:
        for each in self.values():
            if hasattr(each, "close"):
                await each.close()


@dataclass
class NodeParts:
    """The parts of a node that services and routes use. `cluster.node` builds this object."""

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
    health: NodeHealth
    step_capacity: StepCapacity
    expiring_keys: ExpiringKeys
    key_sightings: KeySightings
    scaling: ScalingService
    worker_losses: WorkerLosses
    singletons: Singletons = field(default_factory=Singletons)
    # On the leader, by incident id, since when the alert's threshold is no longer reached.
    incidents_clear_since_ms: dict[int, int] = field(default_factory=dict)
    quota_reservations: QuotaReservations = field(default_factory=QuotaReservations)
    # The latest refusal by each tenant and name of a quota.
    quota_refusals: dict[tuple[str, str], QuotaRefusal] = field(default_factory=dict)
    # The latest refusal by each queue's limit of pending jobs, oldest first.
    queue_refusals: dict[str, QuotaRefusal] = field(default_factory=dict)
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

    @property
    def data_keys(self) -> DataKeys:
        return self.proposer.sealer.data_keys
