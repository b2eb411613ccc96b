"""Help texts for a node's gauges, and clearer aliases for some of their names.

An exported name is never removed, because users may have alerts on it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from cluster.projections.lazy_prometheus_client import gauge

if TYPE_CHECKING:
    from prometheus_client.core import Metric

# Maps the original name to its alias and their shared help text.
RENAMED = {
    "keeper_backups_written": (
        "quorate_backups_written",
        "Full backups that this node has written",
    ),
    "keeper_backups_failed": (
        "quorate_backups_failed",
        "Full backups that this node could not write",
    ),
    "keeper_log_entries_kept": (
        "quorate_backup_log_entries_written",
        "Log entries that this node has archived with the backups",
    ),
    "keeper_log_entries_left_out": (
        "quorate_backup_log_entries_dropped",
        "Log entries missing from this node's backups because they could not be written in time",
    ),
    "keeper_log_entries_waiting": (
        "quorate_backup_log_entries_waiting",
        "Log entries waiting to be archived with the backups",
    ),
    "keeper_newest_backup_index": (
        "quorate_newest_backup_index",
        "Log index of the newest full backup that this node knows of",
    ),
    "keeper_newest_backup_age_seconds": (
        "quorate_newest_backup_age_seconds",
        "Age of the newest full backup that this node knows of",
    ),
    "keeper_shelf_refused": (
        "quorate_backup_place_refused",
        "1 if a backup location holds another cluster's backups, so none are written there",
    ),
    "keeper_store_files_sent": (
        "quorate_backup_store_files_sent",
        "Files that this node has sent to backup_store",
    ),
    "keeper_store_failures": (
        "quorate_backup_store_failures",
        "Attempts to send backups to backup_store that failed",
    ),
    "quorate_fast_lane_submissions": (
        "quorate_fast_path_submissions",
        "Submissions that this node handled on the fast path, without its HTTP framework",
    ),
}
EXPLAINED = {
    "clock_refused": "1 if this node's system clock jumped and the node is ignoring it",
    "clock_replicated_ahead_seconds": "How far the cluster's time is ahead of this node's clock",
    "clock_releases_differ": "1 if members compute schedules with different time zone data",
    "quorate_step_results_bytes": "Bytes that durable functions and their dead letters have saved",
    "quorate_step_results_disk_bytes": "Bytes of the scratch files that hold step results",
    "quorate_step_results_fill_ratio": "Share of step storage in use; at 1, new functions wait",
    "quorate_members_differing": "Members whose state differs from this node's",
    "quorate_generation": "Failovers to a standby region that this cluster has gone through",
    "quorate_standby_lease_expired": "1 on a leader that waits for its standby to renew the lease",
    "quorate_feature_level_known": "The highest feature level that this node's release knows",
    "quorate_raft_members_epoch": "How often the cluster's members have changed",
    "quorate_raft_disk_silent_seconds": "How long the journal's disk has been unresponsive",
    "quorate_raft_rewinds": "How often this leader had to go back in the log for a follower",
    "quorate_raft_runs": "Iterations of the consensus loop",
    "quorate_raft_stall_max_ms": "Longest stall of the consensus loop",
    "quorate_history_rows_given": "Finished jobs that this node sent to other nodes",
    "quorate_history_entries_lacking": "Log entries whose jobs this node's history is missing",
    "backup_failing_seconds": "How long backups have been failing; 0 while they succeed",
    "clock_jump_seconds": "Size of the clock jump that this node ignores; 0 if there is none",
    "history_pieces_fetched": "History pieces fetched from other nodes",
    "history_pieces_refused": "Fetched history pieces that were damaged",
    "history_sources_failed": "Failed attempts to fetch history from another node",
    "jobs_overrunning": "Attempts that are still running after their timeout",
    "workers_blocked": "Workers whose event loop is blocked by a task",
    "quorate_access_refused": "Requests that presented wrong credentials",
    "quorate_actor_restarts": "Restarts of the leader's background tasks after an error",
    "quorate_assigned_jobs": "Jobs that this node's dispatcher has assigned",
    "quorate_dead_letters_dropped": "Dead letters deleted to stay within the limits",
    "quorate_feature_level": "The cluster's current feature level",
    "quorate_http_malformed": "Requests that were not valid HTTP",
    "quorate_listener_errors": "Internal errors in listeners of the replicated log",
    "quorate_loop_longest_stall_seconds": "Longest stall of the event loop",
    "quorate_loop_stalls": "Stalls of the event loop",
    "quorate_memory_limit_bytes": "Memory limit of this node",
    "quorate_memory_used_bytes": "Memory that counts towards this node's limit",
    "quorate_no_leader_seconds": "How long this node has been without a leader",
    "quorate_proposals_queued": "Commands waiting to be proposed to Raft",
    "quorate_proposed_batches": "Batches of commands that this node has proposed",
    "quorate_proposed_commands": "Commands that this node has proposed",
    "quorate_history_bytes_fetched": "Bytes of history fetched from other nodes",
    "quorate_history_cached_bytes": "Bytes in the history's read cache",
    "quorate_history_chunks_damaged": "History chunks that were found damaged",
    "quorate_history_complete": "1 if this node's history has no gaps",
    "quorate_history_failing": "1 if writing the history is failing",
    "quorate_history_index_written": "Log index up to which the history is written",
    "quorate_history_merged_chunks": "History chunks that were merged",
    "quorate_history_pruned_chunks": "History chunks deleted after the retention period",
    "quorate_history_reads_damaged": "History reads that found damaged data",
    "quorate_history_rows_buffered": "Finished jobs waiting to be written to the history",
    "quorate_history_rows_fetched": "Finished jobs fetched from other nodes",
    "quorate_history_rows_lost": "Finished jobs that this node could not keep in its history",
    "quorate_history_rows_written": "Finished jobs written to the history",
    "quorate_history_write_errors": "Failed writes to the history",
    "quorate_raft_applied_index": "Index of the last log entry that this node has applied",
    "quorate_raft_bytes_in": "Bytes received from other nodes",
    "quorate_raft_bytes_out": "Bytes sent to other nodes",
    "quorate_raft_commit_index": "Index of the last log entry known to be committed",
    "quorate_raft_commit_p50_ms": "Median duration of recent commits",
    "quorate_raft_commit_p99_ms": "99th percentile of the duration of recent commits",
    "quorate_raft_connections": "Connections established with other nodes",
    "quorate_raft_disk_full": "1 if the journal's disk is full",
    "quorate_raft_durable_index": "Index of the last log entry on this node's disk",
    "quorate_raft_elections_started": "Elections that this node has started",
    "quorate_raft_entries_applied": "Log entries that this node has applied",
    "quorate_raft_entries_sent": "Log entries sent to followers",
    "quorate_raft_first_index": "Index of the first entry in this node's log",
    "quorate_raft_frames_in": "Messages received from other nodes",
    "quorate_raft_frames_out": "Messages sent to other nodes",
    "quorate_raft_fsync_p50_ms": "Median duration of recent journal syncs",
    "quorate_raft_fsync_p99_ms": "99th percentile of the duration of recent journal syncs",
    "quorate_raft_fsyncs": "Syncs of the journal to disk",
    "quorate_raft_is_leader": "1 if this node is the leader",
    "quorate_raft_is_leader_ready": "1 if this node is the leader and accepts writes",
    "quorate_raft_journal_bytes": "Size of the journal on disk",
    "quorate_raft_journal_bytes_written": "Bytes written to the journal",
    "quorate_raft_last_index": "Index of the last entry in this node's log",
    "quorate_raft_leaderships": "How often this node became the leader",
    "quorate_raft_log_bytes": "Size of the entries in this node's log",
    "quorate_raft_member_changes": "Membership changes that this node has counted",
    "quorate_raft_prevotes_started": "Pre-vote rounds that this node has started",
    "quorate_raft_proposals": "Log entries that this node has proposed",
    "quorate_raft_proposals_waiting": "Proposed log entries that await their outcome",
    "quorate_raft_read_rounds": "Round trips to a majority for linearizable reads",
    "quorate_raft_reads": "Linearizable reads at this node",
    "quorate_raft_reads_failed": "Linearizable reads that failed",
    "quorate_raft_snapshot_index": "Log index of this node's latest snapshot",
    "quorate_raft_snapshots_failed": "Snapshots that failed",
    "quorate_raft_snapshots_installed": "Snapshots received from a leader and installed",
    "quorate_raft_snapshots_sent": "Snapshots sent to followers",
    "quorate_raft_snapshots_taken": "Snapshots that this node has taken",
    "quorate_raft_step_downs": "How often this node stopped being the leader",
    "quorate_raft_term": "The current Raft term",
    "quorate_raft_tls_days_left": "Days until this node's Raft certificate expires; only with TLS",
    "quorate_raft_voters": "Members that vote",
}


def gauges(name: str, value: float) -> Iterator[Metric]:
    """Yields the gauge under its original name and under its alias, if it has one."""
    plain, text = RENAMED.get(name, ("", EXPLAINED.get(name, f"This node's {name}")))
    yield gauge(name, text, value)
    if plain:
        yield gauge(plain, text, value)
