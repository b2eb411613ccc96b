"""Cluster-wide Prometheus metrics that only the leader counts, so that sums over nodes are right.

A finished job is counted only by the node that was the leader at that time. Counters start at zero
with the process, and entries that are replayed at startup are not counted.

Prometheus cannot see the increase with which a series begins. So every node exports zeros for the
tasks that have jobs or workers, before their first job ends there.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from heapq import nsmallest
from itertools import chain, islice, product

lazy from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine import views
from cluster.machine.effects import Effects
from cluster.machine.reducers.schedules.views import stopped_schedules
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle

TASKS_MAX = 1_000  # Distinct (queue, task) pairs. Further pairs are counted with empty labels.
LABELS_MAX = 1_000  # Queues and schedules exported. Those that have waited longest come first.
OUTCOMES = (lifecycle.COMPLETED, lifecycle.FAILED, lifecycle.CANCELLED, lifecycle.SKIPPED)
SPECS_READ_MAX = 10_000

MetricsBuilder = Callable[[], Iterable["Metric"]]


class LeaderMetrics:
    """Collects the leader's metrics from effects. Call `take` on the event loop, and call the
    function that it returns in a thread."""

    feeds_on = ("jobs_finished",)

    def __init__(
        self,
        leads: Callable[[], bool],
        state: Callable[[], State],
        ready: ReadyQueues,
        now_ms: Callable[[], int],
        free_disk_bytes: Callable[[], int],
    ) -> None:
        self._leads = leads
        self._state = state
        self._ready = ready
        self._now_ms = now_ms
        self._free_disk_bytes = free_disk_bytes
        self._ended_counts: Counter[tuple[str, str, int]] = Counter()
        self._tasks: set[tuple[str, str]] = set()

    def feed(self, effects: Effects) -> None:
        if effects.jobs_finished and self._leads():
            for first, count in effects.jobs_finished.similar_runs():
                queue, task = self._bounded_labels(first.job.spec_row.lane)
                self._ended_counts[queue, task, first.job.state] += count

    def _bounded_labels(self, task: tuple[str, str]) -> tuple[str, str]:
        if task not in self._tasks:
            if len(self._tasks) >= TASKS_MAX:
                return "", ""
            self._tasks.add(task)
        return task

    def take(self) -> MetricsBuilder:
        ended, now_ms = dict(self._ended_counts), self._now_ms()
        expected = _expected_tasks(self._state())
        if not self._leads():
            return lambda: [_ended_metric(ended, expected), self._disk_free_metric()]
        due, succeeded = self._ready.oldest(), views.last_successes(self._state())
        stopped = stopped_schedules(self._state())
        return lambda: [
            _ended_metric(ended, expected),
            self._disk_free_metric(),
            _oldest_ready_metric(due(), now_ms),
            *_success_metrics(succeeded(), stopped()),
        ]

    def _disk_free_metric(self) -> Metric:
        """Return the free disk space. This runs in a thread, so a hung disk blocks only the
        scrape."""
        free = self._free_disk_bytes()
        return GaugeMetricFamily(
            "quorate_disk_free_bytes", "Free space on the disk that holds the data folder", free
        )


def _expected_tasks(state: State) -> Iterator[tuple[str, str]]:
    """Return the queue and task of the live jobs, and then what the workers offer. Another thread
    may consume the iterator."""
    specs = [*islice(state.tables.specs, SPECS_READ_MAX)]
    workers = [row.spec for row in state.tables.workers.values()]

    def offered() -> Iterator[tuple[str, str]]:
        for queues, tasks in dict.fromkeys((spec.queues, spec.tasks) for spec in workers):
            yield from product([queue.replace("*", "default") for queue in queues], tasks)

    return chain(((spec.queue, spec.name) for spec in specs), offered())


def _ended_metric(
    counts: dict[tuple[str, str, int], int], expected: Iterable[tuple[str, str]]
) -> Metric:
    tasks = {(queue, name) for queue, name, _ in counts}
    for task in expected:
        if len(tasks) >= TASKS_MAX:
            break
        tasks.add(task)
    if len(tasks) >= TASKS_MAX:
        tasks.add(("", ""))
    family = CounterMetricFamily(
        "quorate_jobs_ended",
        "Jobs that reached a final state while this node was the leader",
        labels=["queue", "name", "outcome"],
    )
    for (queue, name), state in product(sorted(tasks), OUTCOMES):
        family.add_metric(
            [queue, name, lifecycle.STATUS[state]], counts.get((queue, name, state), 0)
        )
    return family


def _oldest_ready_metric(due_ms: dict[str, int], now_ms: int) -> Metric:
    family = GaugeMetricFamily(
        "quorate_oldest_ready_seconds",
        "How long the oldest ready job of the queue has been due",
        labels=["queue"],
    )
    for queue, at_ms in nsmallest(LABELS_MAX, due_ms.items(), key=lambda item: item[1]):
        family.add_metric([queue], max(now_ms - at_ms, 0) / 1000)
    return family


def _success_metrics(times: dict[str, tuple[int, int]], stopped_ids: set[str]) -> list[Metric]:
    succeeded = GaugeMetricFamily(
        "quorate_schedule_last_success_timestamp_seconds",
        "When a run of the schedule last succeeded, or 0 if no success is recorded",
        labels=["schedule"],
    )
    created = GaugeMetricFamily(
        "quorate_schedule_created_timestamp_seconds",
        "When the schedule was created; exported only for schedules without a recorded success",
        labels=["schedule"],
    )
    stopped = GaugeMetricFamily(
        "quorate_schedule_stopped",
        "1 for a schedule that is paused, has ended, or was removed by a deploy",
        labels=["schedule"],
    )
    for schedule_id, (at_ms, created_ms) in nsmallest(
        LABELS_MAX, times.items(), key=lambda item: (item[0] in stopped_ids, item[1])
    ):
        succeeded.add_metric([schedule_id], at_ms / 1000)
        if not at_ms:
            created.add_metric([schedule_id], created_ms / 1000)
        if schedule_id in stopped_ids:
            stopped.add_metric([schedule_id], 1)
    return [succeeded, created, stopped]
