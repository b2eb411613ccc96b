"""Maps the name of each drill command to its script."""

from __future__ import annotations

from .backup import BackupDrill
from .base import Drill
from .disaster_recovery import DisasterRecovery
from .failover import Failover
from .region_failover import RegionFailover, Switchover
from .worker_loss import WorkerLoss

SCRIPTS: dict[str, type[Drill]] = {
    script.name: script
    for script in (Failover, Switchover, RegionFailover, WorkerLoss, BackupDrill, DisasterRecovery)
}
