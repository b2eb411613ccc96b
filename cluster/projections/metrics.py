"""Metrics as plain integers, exported at scrape time. Job ids and payloads are never labels.

Counters come from the replicated totals, so every node shows the same and a failover resets
nothing; histograms are this node's own projection of effects since it started.
"""

import asyncio
import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest
from importlib import import_module
from itertools import groupby
from types import SimpleNamespace
from typing import Any

lazy from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
lazy from prometheus_client.exposition import generate_latest
lazy from prometheus_client.process_collector import ProcessCollector

from cluster.machine import views
from cluster.machine.effects import Effects, EndedJobs
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.projections import queue_activity
from cluster.projections.queue_activity import QueueActivity

LAG_BUCKETS_MS = (1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 60_000, 600_000)
LONG_BUCKETS_S = (15, 20, 30, 45, 90, 120, 180, 300, 450, 900, 1_200, 1_800, 2_700)
LONG_BUCKETS_H = (1, 2, 4, 8, 24)
BUCKETS_MS = sorted(
    [
        *LAG_BUCKETS_MS,
        *(1_000 * each for each in LONG_BUCKETS_S),
        *(3_600_000 * each for each in LONG_BUCKETS_H),
    ]
)
# Prometheus cannot see the increase with which a series begins, so these series begin at zero.
MISSED_REASONS = (
    *("already_running", "already_succeeded", "backlog_full", "blackout", "bound", "buffer_full"),
    *("catchup_skip", "changed", "deleted", "excluded", "gap", "holiday", "max_executions"),
    *("merged", "other", "overlap", "paused", "quota", "ran_ahead", "replaced", "too_old"),
    *("too_many_workflows", "uncounted", "window"),
)
READ_LEVELS = ("stale", "leader", "linearizable")

# further queues share one unnamed series; there may be a queue per customer
QUEUES_SHOWN_MAX = 1_000

Samples = Callable[[], Mapping[str, float]]
MetricCollector = Callable[[], Iterable["Metric"]]


class HistogramMs:
    """Fixed buckets over milliseconds, exported in seconds."""

    __slots__ = ("bounds_ms", "counts", "sum_ms")

    def __init__(self, bounds_ms: Sequence[int] = BUCKETS_MS) -> None:
        self.bounds_ms = bounds_ms
        self.counts = [0] * (len(bounds_ms) + 1)
        self.sum_ms = 0

    def observe(self, value_ms: int, times: int = 1) -> None:
        self.counts[bisect_left(self.bounds_ms, value_ms)] += times
        self.sum_ms += value_ms * times

    def observe_all(self, values_ms: list[int], times: int = 1) -> None:
        """Observes each value `times` times. Optimised for batches, which have few distinct
        values."""
        if values_ms and values_ms.count(values_ms[0]) == len(values_ms):  # ten times as fast
            self.observe(values_ms[0], len(values_ms) * times)
            return
        for value_ms, same in groupby(sorted(values_ms)):  # three times as fast as a `Counter`
            self.observe(value_ms, len(list(same)) * times)

    def family(self, name: str, help_text: str) -> Metric:
        buckets, cumulative = [], 0
        for bound_ms, count in zip(self.bounds_ms, self.counts, strict=False):
            cumulative += count
            buckets.append((str(bound_ms / 1000), float(cumulative)))
        buckets.append(("+Inf", float(cumulative + self.counts[-1])))
        return HistogramMetricFamily(name, help_text, buckets, self.sum_ms / 1000)


class Metrics:
    """The node's `/metrics`. `state` is a callable because a snapshot replaces the state object."""

    feeds_on = ("jobs_assigned", "jobs_finished", "jobs_withdrawn", "schedule_lags_ms")

    def __init__(
        self,
        state: Callable[[], State],
        node_gauges: Samples,
        started_ms: int = 0,
        now_ms: Callable[[], int] | None = None,
    ) -> None:
        """Pass `started_ms` if the node must still catch up with the log. Until it has, replicated
        totals are not exported, because old values would look like a counter reset."""
        self.is_catching_up = started_ms > 0
        self._started_ms = started_ms
        self._state = state
        self._now_ms = now_ms or (lambda: state().now_ms)
        self._node_gauges = node_gauges
        self._duration = HistogramMs()
        self._wait = HistogramMs()
        self._schedule_lag = HistogramMs()
        self._reads = Counter(dict.fromkeys(READ_LEVELS, 0))
        self._unlabelled: list[Samples] = []
        self._labelled: list[tuple[str, str, str, Samples]] = []
        self._sources: list[Callable[[], MetricCollector]] = []
        self._loop_lag = HistogramMs(LAG_BUCKETS_MS)
        self.observe_lag_ms = self._loop_lag.observe
        self._render_lock = (
            asyncio.Lock()
        )  # concurrent rendering threads would starve the event loop

    def feed(self, effects: Effects) -> None:
        if self.is_catching_up and self._state().now_ms < self._started_ms:
            return  # replayed entries were counted before the restart
        for jobs, times in effects.jobs_assigned.parts():
            self._wait.observe_all([job.started_ms - job.run_at_ms for job in jobs], times)
        ended = effects.jobs_finished
        # A job that ended while waiting for a retry was not running, so it has no duration.
        if (withdrawn := effects.jobs_withdrawn) and (
            retrying_ids := {j.id for j in withdrawn if j.started_ms}
        ):
            ended = EndedJobs(each for each in ended if each.job.id not in retrying_ids)
        for first, count in ended.similar_runs():
            if first.job.started_ms and first.job.state != lifecycle.CANCELLED:
                self._duration.observe(first.finished_ms - first.job.started_ms, count)
        for lag_ms in effects.schedule_lags_ms:
            self._schedule_lag.observe(lag_ms)

    def count_read(self, level: str) -> None:
        """Counts a read of replicated state that this node answered at this consistency level."""
        self._reads[level] += 1

    def add_gauges(self, samples: Samples) -> None:
        """Registers gauges without labels. `samples` returns their values by name."""
        self._unlabelled.append(samples)

    def add_gauge(self, name: str, help_text: str, label: str, samples: Samples) -> None:
        """Registers a gauge with one label. `samples` returns its values by label value."""
        self._labelled.append((name, help_text, label, samples))

    def add_source(self, collect: Callable[[], MetricCollector]) -> None:
        """Registers a source of metrics. `collect` collects data on the event loop and returns a
        function that builds the metrics in a thread."""
        self._sources.append(collect)

    def render(self) -> bytes:
        """Returns the current metrics in Prometheus' text format."""
        return render_metrics(self.collect())

    async def rendered(self) -> bytes:
        """Renders like `render`, but uses a thread for the work that grows with the number of
        queues."""
        # The library takes 2 MiB, so the first scrape imports it. That would stall the event loop.
        if "prometheus_client" not in sys.modules:
            await asyncio.to_thread(import_module, "prometheus_client")
        state = self._state()
        queues = None if self.is_catching_up else queue_activity.queues_later(state, self._now_ms())
        node_metrics = list(self._node_metrics(state))
        writers = [take() for take in self._sources]

        def write() -> bytes:
            source_metrics = [family for writer in writers for family in writer()]
            queue_metrics = () if queues is None else _queue_metrics(queues())
            return render_metrics([*node_metrics, *queue_metrics, *source_metrics])

        async with self._render_lock:
            return await asyncio.to_thread(write)

    def collect(self) -> Iterable[Metric]:
        state = self._state()
        yield from self._node_metrics(state)
        if not self.is_catching_up:
            yield from _queue_metrics(queue_activity.queues(state, self._now_ms()))
        for take in self._sources:
            yield from take()()

    def _node_metrics(self, state: State) -> Iterable[Metric]:
        """Yields all metrics except those of queues and of registered sources."""
        if not self.is_catching_up:
            yield from self._state_metrics(state)
        yield self._loop_lag.family(
            "quorate_loop_lag_seconds", "How late the event loop ran a timer"
        )
        for unlabelled in self._unlabelled:
            for name, value in unlabelled().items():
                yield _described_gauge(name, value)
        for name, help_text, label, samples in self._labelled:
            family = GaugeMetricFamily(name, help_text, labels=[label])
            for label_value, value in sorted(samples().items()):
                family.add_metric([label_value], value)
            yield family
        for name, value in self._node_gauges().items():
            yield _described_gauge(f"quorate_{name}", value)

    def _state_metrics(self, state: State) -> Iterable[Metric]:
        yield from _counters(views.totals(state))
        yield GaugeMetricFamily(
            "active_workers_total", "Registered workers", views.worker_count(state)
        )
        yield GaugeMetricFamily("dead_letters_total", "Dead letters kept", views.dead_count(state))
        reads = CounterMetricFamily(
            "quorate_reads", "Reads that this node answered", labels=["level"]
        )
        for level, count in sorted(self._reads.items()):
            reads.add_metric([level], count)
        yield reads
        yield self._duration.family("job_duration_seconds", "Execution time of ended attempts")
        yield self._wait.family(
            "job_queue_wait_seconds", "Time from when a job is due until it is assigned"
        )
        yield self._schedule_lag.family(
            "schedule_lag_seconds", "Time from a schedule's fire time until its job is launched"
        )
        yield _missed_metric(state)


def _counters(totals: dict[str, int]) -> Iterable[Metric]:
    for name, key, help_text in (
        ("jobs_scheduled", "submitted", "Jobs accepted"),
        ("jobs_completed", "completed", "Jobs completed"),
        ("jobs_failed", "failed", "Jobs that failed permanently"),
        ("jobs_cancelled", "cancelled", "Jobs cancelled"),
        ("jobs_uncancelled", "uncancelled", "Cancelled jobs that undo brought back"),
        ("job_retries", "retries", "Attempts that failed and were retried"),
        ("workers_lost", "lost_workers", "Workers declared lost"),
        ("schedule_fired", "fired", "Occurrences of schedules launched"),
        ("machine_bugs", "rejected_internal", "Commands refused because a reducer raised"),
    ):
        yield CounterMetricFamily(name, help_text, totals[key])


def _missed_metric(state: State) -> Metric:
    family = CounterMetricFamily(
        "schedule_missed", "Occurrences of schedules that were not run", labels=["reason"]
    )
    for reason, count in sorted(
        (dict.fromkeys(MISSED_REASONS, 0) | views.missed_counts(state)).items()
    ):
        family.add_metric([reason], count)
    return family


def _queue_metrics(queues: Sequence[QueueActivity]) -> Iterable[Metric]:
    waiting = sum(queue.waiting for queue in queues)
    running = sum(queue.running for queue in queues)
    yield GaugeMetricFamily("jobs_pending_total", "Jobs that are waiting", waiting)
    yield GaugeMetricFamily("jobs_running_total", "Jobs that are running", running)
    sleeping = sum(queue.sleeping for queue in queues)
    yield GaugeMetricFamily(
        "quorate_jobs_sleeping", "Durable functions that sleep or wait", sleeping
    )
    depth = GaugeMetricFamily("queue_depth", "Jobs by queue and state", labels=["queue", "state"])
    for queue in _largest(queues):
        for name in ("scheduled", "ready", "retrying", "running", "sleeping"):
            depth.add_metric([queue.name, name], getattr(queue, name))
    yield depth


def _largest(queues: Sequence[QueueActivity]) -> Sequence[QueueActivity]:
    """Limits the queues exported as metrics to the QUEUES_SHOWN_MAX largest, and adds up the others
    in one row without a name."""
    if len(queues) <= QUEUES_SHOWN_MAX:
        return queues
    shown = nlargest(QUEUES_SHOWN_MAX, queues, key=_size)
    names = {queue.name for queue in shown}
    rest = QueueActivity("")
    for queue in queues:
        if queue.name not in names:
            rest.scheduled += queue.scheduled
            rest.ready += queue.ready
            rest.retrying += queue.retrying
            rest.running += queue.running
            rest.sleeping += queue.sleeping
    return [*shown, rest]


def _size(queue: QueueActivity) -> int:
    return queue.waiting + queue.running + queue.sleeping


# -- gauge help ------------------------------------------------------------------------------------

GAUGE_HELP = {
    "quorate_backups_written": "Full backups that this node has written",
    "quorate_backups_failed": "Full backups that this node could not write",
    "quorate_backup_log_entries_written": (
        "Log entries that this node has archived with the backups"
    ),
    "quorate_backup_log_entries_dropped": (
        "Log entries missing from this node's backups because they could not be written in time"
    ),
    "quorate_backup_log_entries_waiting": "Log entries waiting to be archived with the backups",
    "quorate_newest_backup_index": "Log index of the newest full backup that this node knows of",
    "quorate_newest_backup_age_seconds": "Age of the newest full backup that this node knows of",
    "quorate_backup_place_refused": (
        "1 if a backup location holds another cluster's backups, so none are written there"
    ),
    "quorate_backup_store_files_sent": "Files that this node has sent to backup_store",
    "quorate_backup_store_failures": "Attempts to send backups to backup_store that failed",
    "quorate_fast_path_submissions": (
        "Submissions that this node handled on the fast path, without its HTTP framework"
    ),
    "clock_refused": "1 if this node's system clock jumped and the node is ignoring it",
    "clock_replicated_ahead_seconds": "How far the cluster's time is ahead of this node's clock",
    "clock_releases_differ": "1 if members compute schedules with different time zone data",
    "quorate_step_results_bytes": "Bytes that durable functions and their dead letters have saved",
    "quorate_step_results_disk_bytes": "Bytes of the scratch files with step results and payloads",
    "quorate_functions_diverged": "Durable functions that have stopped, and wait for a fix",
    "quorate_step_results_fill_ratio": "Share of step storage in use; at 1, new functions wait",
    "quorate_events_usage_ratio": "Share of event storage in use; at 1, senders are refused",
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
    "quorate_access_log_dropped": "Lines that the access log has dropped",
    "quorate_actor_restarts": "Restarts of the leader's background tasks after an error",
    "quorate_assigned_jobs": "Jobs that this node's dispatcher has assigned",
    "quorate_dead_letters_dropped": "Dead letters deleted to stay within the limits",
    "quorate_feature_level": "The cluster's current feature level",
    "quorate_submissions_merged": "Submissions that this node has received merged from followers",
    "quorate_http_malformed": "Requests that were not valid HTTP",
    "quorate_listener_errors": "Internal errors in listeners of the replicated log",
    "quorate_loop_busy_ratio": "Share of the last 10 seconds in which the event loop had work",
    "quorate_loop_longest_stall_seconds": "Longest stall of the event loop",
    "quorate_snapshot_paused": "1 while this node applies no writes because of a snapshot",
    "quorate_snapshot_paused_seconds": "Total time for which snapshots have paused this node",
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
    "quorate_history_jobs_dropped": "Finished jobs dropped early for lack of disk space",
    "quorate_history_retention_reached_successes_seconds": (
        "How far back successful jobs are kept if disk space shortens their retention, else 0"
    ),
    "quorate_history_retention_reached_failures_seconds": (
        "How far back failed jobs are kept if disk space shortens their retention, else 0"
    ),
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
    "quorate_raft_fsync_seconds": "Total time that syncs of the journal have taken",
    "quorate_raft_fsyncs": "Syncs of the journal to disk",
    "quorate_raft_is_leader": "1 if this node is the leader",
    "quorate_raft_is_leader_ready": "1 if this node is the leader and accepts writes",
    "quorate_raft_is_voter": "1 if this node is a member that votes",
    "quorate_raft_journal_bytes": "Size of the journal on disk",
    "quorate_raft_journal_bytes_written": "Bytes written to the journal",
    "quorate_raft_last_index": "Index of the last entry in this node's log",
    "quorate_raft_leaderships": "How often this node became the leader",
    "quorate_raft_log_memory_bytes": "Memory of the entries in this node's log",
    "quorate_raft_log_bytes": "Size of the entries in this node's log",
    "quorate_raft_member_changes": "Membership changes that this node has counted",
    "quorate_raft_prevotes_started": "Pre-vote rounds that this node has started",
    "quorate_raft_proposals": "Log entries that this node has proposed",
    "quorate_raft_proposals_waiting": "Proposed log entries that await their outcome",
    "quorate_raft_read_rounds": "Round trips to a majority for linearizable reads",
    "quorate_raft_reads": "Linearizable reads at this node",
    "quorate_raft_reads_failed": "Linearizable reads that failed",
    "quorate_raft_making_room": "1 while a snapshot must free disk space",
    "quorate_raft_snapshot_bytes": "Size of the newest snapshot of this node",
    "quorate_raft_snapshot_index": "Log index of this node's latest snapshot",
    "quorate_raft_snapshots_failed": "Snapshots that failed",
    "quorate_raft_snapshots_installed": "Snapshots received from a leader and installed",
    "quorate_raft_snapshots_sent": "Snapshots sent to followers",
    "quorate_raft_interim_snapshots_taken": "Snapshots that this node took to shorten a restart",
    "quorate_raft_snapshots_taken": "Snapshots that this node has taken",
    "quorate_raft_step_downs": "How often this node stopped being the leader",
    "quorate_raft_term": "The current Raft term",
    "quorate_http_tls_days_left": "Days until this node's API certificate expires; only with https",
    "quorate_raft_tls_days_left": "Days until this node's Raft certificate expires; only with TLS",
    "quorate_raft_voters": "Members that vote",
}


def _described_gauge(name: str, value: float) -> Metric:
    return GaugeMetricFamily(name, GAUGE_HELP.get(name, f"This node's {name}"), value)


def render_metrics(families: Iterable[Metric]) -> bytes:
    """Renders these families and the process metrics in Prometheus' text format."""
    page: Any = SimpleNamespace(
        collect=lambda: [*families, *ProcessCollector(registry=None).collect()]
    )
    return generate_latest(page)
