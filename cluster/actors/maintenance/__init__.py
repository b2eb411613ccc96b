"""Background housekeeping: automatic backups, dead letter pruning and feature level upgrades.

The package also holds diagnostics that change no state: divergence checks, warnings about a missing
leader, and the log stream for `quorate rehearse`.

`BackupScheduler` runs on every node, but only the leader writes full backups. `DeadLetterPruner`,
`DeadStepPruner` and `FeatureLevelUpgrader` run on the leader, and change the state only by
proposing commands. The main diagnostics are `DivergenceCheck`, `LeaderMonitor` and `LogFeed`.
"""

lazy from cluster.actors.maintenance.backup_scheduler import BackupScheduler
lazy from cluster.backup.node_interface import BackupSource
lazy from cluster.clock import Clock
lazy from cluster.raft_state import RaftState
lazy from cluster.settings import Settings


def backup_scheduler_of(
    raft: RaftState, source: BackupSource, settings: Settings, clock: Clock
) -> BackupScheduler | None:
    """Return the backup scheduler, or None if no backup folder is configured."""
    if settings.backup_folder is None:
        return None
    from cluster.actors.maintenance.backup_scheduler import BackupPolicy, BackupScheduler

    return BackupScheduler(raft, source, BackupPolicy.of(settings, settings.backup_folder), clock)
