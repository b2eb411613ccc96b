"""Metrics as plain integers, exported at scrape time. Job ids and payloads are never labels.

Counters come from the replicated totals, so every node shows the same and a failover resets
nothing; histograms are this node's own projection of effects since it started.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest
from itertools import groupby
from typing import TYPE_CHECKING

from cluster.machine import views
from cluster.machine.effects import Effects, Ended
from cluster.machine.jobs import lifecycle
from cluster.machine.state import State
from cluster.machine.views import QueueView
from cluster.projections.gauge_help_and_aliases import gauges
from cluster.projections.lazy_prometheus_client import counter, gauge, histogram, load, page

if TYPE_CHECKING:
    from prometheus_client.core import Metric

BUCKETS_MS = (1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 60_000, 600_000)

# further queues share one unnamed series; there may be a queue per customer
QUEUES_SHOWN_MAX = 1_000

Samples = Callable[[], Mapping[str, float]]
Writer = Callable[[], Iterable["Metric"]]


class HistogramMs:
    """Fixed buckets over milliseconds, exported in seconds."""

    __slots__ = ("counts", "sum_ms")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_MS) + 1)
        self.sum_ms = 0

    def observe(self, value_ms: int, times: int = 1) -> None:
        self.counts[bisect_left(BUCKETS_MS, value_ms)] += times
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
        buckets, running = [], 0
        for bound_ms, count in zip(BUCKETS_MS, self.counts, strict=False):
            running += count
            buckets.append((str(bound_ms / 1000), float(running)))
        buckets.append(("+Inf", float(running + self.counts[-1])))
        return histogram(name, help_text, buckets, self.sum_ms / 1000)


class Metrics:
    """The node's `/metrics`. `state` is a callable because a snapshot replaces the state object."""

    feeds_on = ("jobs_assigned", "jobs_finished", "jobs_withdrawn", "schedule_lags_ms")

    def __init__(
        self, state: Callable[[], State], node_gauges: Samples, started_ms: int = 0
    ) -> None:
        """Pass `started_ms` if the node must still catch up with the log. Until it has, replicated
        totals are not exported, because old values would look like a counter reset."""
        self.is_behind = started_ms > 0
        self._started_ms = started_ms
        self._state = state
        self._node_gauges = node_gauges
        self._duration = HistogramMs()
        self._wait = HistogramMs()
        self._schedule_lag = HistogramMs()
        self._reads: Counter[str] = Counter()
        self._plain: list[Samples] = []
        self._labelled: list[tuple[str, str, str, Samples]] = []
        self._sources: list[Callable[[], Writer]] = []
        self._loop_lag = HistogramMs()
        self.observe_lag_ms = self._loop_lag.observe
        self._writing = asyncio.Lock()  # concurrent rendering threads would starve the event loop

    def feed(self, effects: Effects) -> None:
        if self.is_behind and self._state().now_ms < self._started_ms:
            return  # replayed entries were counted before the restart
        for jobs, times in effects.jobs_assigned.parts():
            self._wait.observe_all([job.started_ms - job.run_at_ms for job in jobs], times)
        ended = effects.jobs_finished
        # A job that ended while waiting for a retry was not running, so it has no duration.
        if (gone := effects.jobs_withdrawn) and (waited := {j.id for j in gone if j.started_ms}):
            ended = Ended(each for each in ended if each.job.id not in waited)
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
        self._plain.append(samples)

    def add_gauge(self, name: str, help_text: str, label: str, samples: Samples) -> None:
        """Registers a gauge with one label. `samples` returns its values by label value."""
        self._labelled.append((name, help_text, label, samples))

    def add_source(self, take: Callable[[], Writer]) -> None:
        """Registers a source of metrics. `take` collects data on the event loop and returns a
        function that builds the metrics in a thread."""
        self._sources.append(take)

    def render(self) -> bytes:
        """Returns the current metrics in Prometheus' text format."""
        return page(self.collect())

    async def rendered(self) -> bytes:
        """Renders like `render`, but uses a thread for the work that grows with the number of
        queues."""
        await load()
        state = self._state()
        queues = None if self.is_behind else views.queue_counts(state)
        own = list(self._own(state))
        writers = [take() for take in self._sources]

        def write() -> bytes:
            more = [family for writer in writers for family in writer()]
            of_queues = () if queues is None else _of_queues(queues())
            return page([*own, *of_queues, *more])

        async with self._writing:
            return await asyncio.to_thread(write)

    def collect(self) -> Iterable[Metric]:
        state = self._state()
        yield from self._own(state)
        if not self.is_behind:
            yield from _of_queues(views.queues(state))
        for take in self._sources:
            yield from take()()

    def _own(self, state: State) -> Iterable[Metric]:
        """Yields all metrics except those of queues and of registered sources."""
        if not self.is_behind:
            yield from self._of_state(state)
        yield self._loop_lag.family(
            "quorate_loop_lag_seconds", "How late the event loop ran a timer"
        )
        for plain in self._plain:
            for name, value in plain().items():
                yield from gauges(name, value)
        for name, help_text, label, samples in self._labelled:
            family = gauge(name, help_text, labels=[label])
            for which, value in sorted(samples().items()):
                family.add_metric([which], value)
            yield family
        for name, value in self._node_gauges().items():
            yield from gauges(f"quorate_{name}", value)

    def _of_state(self, state: State) -> Iterable[Metric]:
        yield from _counters(views.totals(state))
        yield gauge("active_workers_total", "Registered workers", views.worker_count(state))
        yield gauge("dead_letters_total", "Dead letters kept", views.dead_count(state))
        reads = counter("quorate_reads", "Reads that this node answered", labels=["level"])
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
        yield _missed(state)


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
        yield counter(name, help_text, totals[key])


def _missed(state: State) -> Metric:
    family = counter(
        "schedule_missed", "Occurrences of schedules that were not run", labels=["reason"]
    )
    for reason, count in sorted(views.missed(state).items()):
        family.add_metric([reason], count)
    return family


def _of_queues(queues: Sequence[QueueView]) -> Iterable[Metric]:
    waiting = sum(queue.scheduled + queue.ready + queue.retrying for queue in queues)
    running = sum(queue.running for queue in queues)
    yield gauge("jobs_pending_total", "Jobs that are waiting", waiting)
    yield gauge("jobs_running_total", "Jobs that are running", running)
    depth = gauge("queue_depth", "Jobs by queue and state", labels=["queue", "state"])
    for queue in _largest(queues):
        for name in ("scheduled", "ready", "retrying", "running"):
            depth.add_metric([queue.name, name], getattr(queue, name))
    yield depth


def _largest(queues: Sequence[QueueView]) -> Sequence[QueueView]:
    """Returns all queues, or the largest and one row for the others."""
    if len(queues) <= QUEUES_SHOWN_MAX:
        return queues
    shown = nlargest(QUEUES_SHOWN_MAX, queues, key=_size)
    names, rest = {queue.name for queue in shown}, QueueView("", 0, 0, 0, 0)
    for queue in queues:
        if queue.name not in names:
            rest.scheduled += queue.scheduled
            rest.ready += queue.ready
            rest.retrying += queue.retrying
            rest.running += queue.running
    return [*shown, rest]


def _size(queue: QueueView) -> int:
    return queue.scheduled + queue.ready + queue.retrying + queue.running
