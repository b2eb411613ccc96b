"""What gauges of a node mean whose names do not say it, and plainer names for some of them.

A name that was ever exported stays, because somebody has an alert on it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from cluster.projections.families import gauge

if TYPE_CHECKING:
    from prometheus_client.core import Metric

# By the name that came first: the plain one, and what both count.
RENAMED = {
    "keeper_backups_written": (
        "quorate_backups_written",
        "Whole backups that this node has written",
    ),
    "keeper_backups_failed": (
        "quorate_backups_failed",
        "Whole backups that this node could not write",
    ),
    "keeper_log_entries_kept": (
        "quorate_backup_log_entries_written",
        "Log entries that this node has written beside the backups",
    ),
    "keeper_log_entries_left_out": (
        "quorate_backup_log_entries_dropped",
        "Log entries missing beside this node's backups, as they could not be written in time",
    ),
    "keeper_log_entries_waiting": (
        "quorate_backup_log_entries_waiting",
        "Log entries that are yet to be written beside the backups",
    ),
    "keeper_newest_backup_index": (
        "quorate_newest_backup_index",
        "Log entry of the newest whole backup that this node knows of",
    ),
    "keeper_newest_backup_age_seconds": (
        "quorate_newest_backup_age_seconds",
        "Age of the newest whole backup that this node knows of",
    ),
    "keeper_shelf_refused": (
        "quorate_backup_place_refused",
        "1: the backups in a configured place are another cluster's, so none are written there",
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
        "Submissions that this node took without its HTTP framework",
    ),
}
EXPLAINED = {
    "clock_refused": "1: this node's clock jumped, and the node goes on without it",
    "clock_replicated_ahead_seconds": "How far the cluster's time is ahead of this node's clock",
    "clock_releases_differ": "1: members compute schedules with different time zone data",
    "quorate_step_results_bytes": "Bytes that durable functions and their dead letters have saved",
    "quorate_step_results_disk_bytes": "Bytes of the scratch files that hold step results",
    "quorate_step_results_fill_ratio": "Room for steps that is used; from 1 on, new functions wait",
    "quorate_members_differing": "Members whose state differs from this node's",
    "quorate_feature_level_known": "The highest feature level that this node's release knows",
    "quorate_raft_members_epoch": "How often the cluster's members have changed",
    "quorate_raft_disk_silent_seconds": "For how long the journal's disk has owed an answer",
    "quorate_raft_rewinds": "How often this leader had to go back in the log for a follower",
    "quorate_raft_runs": "Turns of the consensus loop",
    "quorate_raft_stall_max_ms": "The longest that the consensus loop stood still",
    "quorate_history_rows_given": "Finished jobs that this node gave to others that lacked them",
    "quorate_history_entries_lacking": "Log entries whose finished jobs this node's history lacks",
}


def gauges(name: str, value: float) -> Iterator[Metric]:
    """The gauge under each of its names."""
    plain, text = RENAMED.get(name, ("", EXPLAINED.get(name, f"This node's {name}")))
    yield gauge(name, text, value)
    if plain:
        yield gauge(plain, text, value)
