"""Prometheus metrics of a worker, in the program's registry or on their own HTTP address.

The nodes serve cluster-wide metrics at /metrics. This module covers what only the worker knows.
"""

import os
from collections.abc import Iterator
from typing import Any, get_args

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram, start_http_server
from prometheus_client.core import GaugeMetricFamily

from ...extend import Outcome, Watcher, watch
lazy from ...worker import Worker

BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60, 300, 1800)
LONG_BUCKETS = (15, 20, 30, 120, 600, 3600, 7200, 14_400)
LOOPBACK = "127.0.0.1"


def instrument(*, registry: CollectorRegistry = REGISTRY) -> None:
    """Starts recording the attempts of all workers in this process, in `registry`."""
    if registry not in _watchers:
        _watchers[registry] = _Prometheus(registry)
    watch(_watchers[registry])


def serve(address: str, worker: Worker | None = None) -> Any:
    """Records worker metrics, and serves them over HTTP.

    If PROMETHEUS_MULTIPROC_DIR is set, it serves the metrics that all processes write there, such
    as the tasks' own metrics under `--processes`.

    Args:
        address: `9464` for this machine only, or `0.0.0.0:9464`.
        worker: A worker whose slots and running jobs are reported too.

    Raises:
        ValueError: The address is invalid.
        OSError: The address is in use.
    """
    host, _, port = address.rpartition(":")
    if not port.isdecimal() or int(port) > 65_535:
        raise ValueError(
            f"{address!r} is not an address on which to serve Prometheus metrics: write 9464 or "
            "0.0.0.0:9464"
        )
    instrument()
    registry = REGISTRY
    if os.environ.get("PROMETHEUS_MULTIPROC_DIR"):
        from prometheus_client.multiprocess import MultiProcessCollector

        registry = CollectorRegistry()
        MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
    if worker is not None:
        registry.register(_SlotsCollector(worker))
        _watchers[REGISTRY].expect(worker)
    return start_http_server(int(port), host.strip("[]") or LOOPBACK, registry)


class _Prometheus(Watcher):
    def __init__(self, registry: CollectorRegistry) -> None:
        labels = ("task", "queue")
        self._attempts = Counter(
            "quorate_worker_attempts",
            "Attempts that have ended at this worker.",
            (*labels, "outcome"),
            registry=registry,
        )
        self._duration = Histogram(
            "quorate_worker_attempt_seconds",
            "How long the attempts at this worker took.",
            labels,
            registry=registry,
            buckets=sorted(BUCKETS + LONG_BUCKETS),
        )

    def expect(self, worker: Worker) -> None:
        """Exports zeros, because Prometheus cannot see the increase with which a series begins."""
        for task in worker.app.tasks.values() if worker.app is not None else ():
            if (queue := task.options.get("queue", "default")) in worker.queues:
                for outcome in get_args(Outcome):
                    self._attempts.labels(task.name, queue, outcome)

    def ended(self, name: str, queue: str, seconds: float, outcome: Outcome) -> None:
        self._attempts.labels(name, queue, outcome).inc()
        self._duration.labels(name, queue).observe(seconds)


_watchers: dict[CollectorRegistry, _Prometheus] = {}  # a registry takes each metric once


class _SlotsCollector:
    """A collector that reads the worker's slots and running jobs at each scrape."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def collect(self) -> Iterator[GaugeMetricFamily]:
        worker = self._worker
        yield GaugeMetricFamily("quorate_worker_running", "Jobs that run now.", worker.running)
        yield GaugeMetricFamily("quorate_worker_slots", "Jobs that may run.", worker.slots)
