"""What a worker itself has done, for Prometheus: in the registry of its program, or at an address.

The nodes tell of the whole cluster at /metrics; this is for what only the worker knows.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram, start_http_server
from prometheus_client.core import GaugeMetricFamily

from ...application.watchers import Outcome, Watcher, watch

if TYPE_CHECKING:
    from ...worker import Worker

BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60, 300, 1800)
LOOPBACK = "127.0.0.1"


def instrument(*, registry: CollectorRegistry = REGISTRY) -> None:
    """Counts the attempts of all workers in this process, from now on."""
    if registry not in _made:
        _made[registry] = _Prometheus(registry)
    watch(_made[registry])


def serve(address: str, worker: Worker | None = None) -> Any:
    """Counts, and answers at an address: `9464` on this machine only, or `0.0.0.0:9464`. Raises
    ValueError for what is no address, OSError for one that is taken.

    With PROMETHEUS_MULTIPROC_DIR it has what all processes write there, as those of `--processes`
    do with metrics of the tasks' own."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal() or int(port) > 65_535:
        raise ValueError(f"{address!r} is no address: write 9464 or 0.0.0.0:9464")
    instrument()
    registry = REGISTRY
    if os.environ.get("PROMETHEUS_MULTIPROC_DIR"):
        from prometheus_client.multiprocess import MultiProcessCollector

        registry = CollectorRegistry()
        MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
    if worker is not None:
        registry.register(_Slots(worker))
    return start_http_server(int(port), host.strip("[]") or LOOPBACK, registry)


class _Prometheus(Watcher):
    def __init__(self, registry: CollectorRegistry) -> None:
        labels = ("task", "queue")
        self._ended = Counter(
            "quorate_worker_attempts",
            "Attempts that have ended at this worker.",
            (*labels, "outcome"),
            registry=registry,
        )
        self._seconds = Histogram(
            "quorate_worker_attempt_seconds",
            "How long they took.",
            labels,
            registry=registry,
            buckets=BUCKETS,
        )

    def ended(self, name: str, queue: str, seconds: float, outcome: Outcome) -> None:
        self._ended.labels(name, queue, outcome).inc()
        self._seconds.labels(name, queue).observe(seconds)


_made: dict[CollectorRegistry, _Prometheus] = {}  # a registry takes each metric once


class _Slots:
    """Asked when somebody looks."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def collect(self) -> Iterator[GaugeMetricFamily]:
        worker = self._worker
        yield GaugeMetricFamily("quorate_worker_running", "Jobs that run now.", worker.running)
        yield GaugeMetricFamily("quorate_worker_slots", "Jobs that may run.", worker.slots)
